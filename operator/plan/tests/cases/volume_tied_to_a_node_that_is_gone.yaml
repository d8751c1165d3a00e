claim: The last copy of a shard, whose volume is tied to a lost node, is waited for until somebody gives up the data.
planned: false
spec: {shards: 3, copies: 1, storage: {type: Volume, className: local}}
script:
  - !settle 60
  - !delete-node node1
  - !turns 200
  - !expect {condition: Progressing, status: "False", reason: Unschedulable}
  - !expect-members [1, 2, 3]
  - !expect {condition: DataLost, status: "False", reason: NothingLost}
  - !spec {consistency: {onDataLoss: StartEmpty}}
  - !settle 400
  - !expect {condition: Ready, status: "True", reason: Serving}
  - !expect {condition: DataLost, status: "True", reason: NoCopyLeft}
