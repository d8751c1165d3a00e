claim: A ring of which only the founder's disk is left is given up, since nobody can lead it again and no data are left.
planned: false
spec: {shards: 1, copies: 2}
script:
  - !settle 60
  - !replace-pod 2
  - !replace-pod 3
  - !restart-process 1
  - !settle 150
  - !expect {condition: DataLost, status: "True", reason: RingLost}
