claim: A ring without a quorum is said to be one, and no other ring is formed beside it.
planned: false
spec: {shards: 1, copies: 3}
script:
  - !settle 60
  - !kill-pod 1
  - !kill-pod 2
  - !turns 20
  - !expect {condition: Degraded, status: "True", reason: RingWithoutQuorum}
  - !expect {condition: Progressing, status: "False", reason: RingWithoutQuorum}
  - !expect {condition: Redundant, status: "False", reason: CopiesMissing}
  - kill-every-pod
  - !settle 150
  - !expect {condition: DataLost, status: "True", reason: RingLost}
