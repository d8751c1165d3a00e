claim: No new ring is formed over a volume that has not answered, nor over one with data, whatever onDataLoss says.
planned: false
spec: {shards: 1, copies: 2, storage: {type: Volume}, consistency: {onDataLoss: StartEmpty}}
script:
  - !settle 60
  - !delete-volumes 2
  - !delete-volumes 3
  - !start-takes 100
  - kill-every-pod
  - !turns 50
  - !start-takes 0
  - !turns 30
  - !expect {condition: Progressing, status: "False", reason: RingLost}
  - !expect-volumes "1:5Gi 2:5Gi 3:5Gi"
  - !delete-volumes 1
  - kill-every-pod
  - !settle 200
  - !expect {condition: DataLost, status: "True", reason: RingLost}
  - !expect-volumes "1003:5Gi 1004:5Gi 1005:5Gi"
