claim: A drain ends although the specification names less memory than there is data, by a spare that holds it.
planned: true
spec: {shards: 1, copies: 2, memory: {max: 4Gi, policy: noeviction}, storage: {type: Memory}}
script:
  - !settle 60
  - !hold-data 3000
  - !spec {memory: {max: 2Gi, policy: noeviction}}
  - !turns 5
  - !drain node1
  - !turns 30
  - !expect {condition: Progressing, status: "False", reason: DataExceedsMemory}
