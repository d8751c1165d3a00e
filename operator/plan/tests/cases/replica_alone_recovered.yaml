claim: A ring that lost its majority for good goes on with the replica that is left, which nobody deletes meanwhile or afterwards.
planned: false
spec: {shards: 1, copies: 2}
script:
  - !settle 60
  - !refuse-to-recover 3 of 3 voters of the ring respond
  - !lose-node node1
  - !lose-node node3
  - !turns 5
  - !expect {condition: Degraded, status: "True", reason: RingWithoutQuorum}
  - !refuse-to-recover kubectl delete node node1
  - !delete-node node1
  - !refuse-to-recover kubectl delete node node3
  - !delete-node node3
  - recover
  - !settle 60
  - !expect {condition: Ready, status: "True", reason: Serving}
  - !expect {condition: Redundant, status: "True", reason: EveryCopyInSync}
  - !expect {condition: DataLost, status: "False", reason: NothingLost}
  - !refuse-to-recover no recovery is needed
  - !hide [node2, node4]
  - !turns 40
  - !hide []
  - !settle 60
  - !expect {condition: Redundant, status: "True", reason: EveryCopyInSync}
  - !expect {condition: DataLost, status: "False", reason: NothingLost}
