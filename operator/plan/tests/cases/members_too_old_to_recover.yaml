claim: Members of feature level 1 cannot go on without their majority, and neither the status nor the command says that they could.
planned: false
level: 1
spec: {shards: 1, copies: 2}
script:
  - !settle 60
  - !lose-node node1
  - !lose-node node3
  - !turns 5
  - !delete-node node1
  - !delete-node node3
  - !turns 5
  - !expect {condition: Degraded, status: "True", reason: RingWithoutQuorum}
  - !refuse-to-recover sessions-2
