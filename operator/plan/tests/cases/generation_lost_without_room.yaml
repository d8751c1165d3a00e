claim: The next generation of a ring needs no more room than the lost one had.
planned: false
spec: {shards: 1, copies: 3}
nodes: {node1: zone-1, node2: zone-2, node3: zone-3}
script:
  - !room 1
  - !settle 60
  - kill-every-pod
  - !settle 180
  - !expect {condition: DataLost, status: "True", reason: RingLost}
