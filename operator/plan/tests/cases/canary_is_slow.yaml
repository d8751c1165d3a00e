claim: An image that is ten times slower is taken back within three minutes, and a drain goes on with the former one.
planned: true
spec: {shards: 2, copies: 2}
script:
  - !settle 60
  - !spec {image: "slow:2"}
  - !settle 180
  - !expect {condition: Progressing, status: "False", reason: RollAborted}
  - !expect {condition: Degraded, status: "True", reason: RollAborted}
  - !expect-members [1, 2, 3, 4]
  - !drain node1
  - !settle 60
  - !expect-image "ringmaster-node:1"
  - !spec {}
  - !settle 5
  - !expect {condition: Degraded, status: "False", reason: AsExpected}
