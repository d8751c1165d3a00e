claim: A ring whose every pod is gone is followed by its next generation.
planned: false
spec: {shards: 1, copies: 3}
script:
  - !settle 60
  - kill-every-pod
  - !settle 180
  - !expect {condition: DataLost, status: "True", reason: RingLost}
