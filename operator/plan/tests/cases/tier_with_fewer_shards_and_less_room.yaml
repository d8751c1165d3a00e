claim: A disk tier counts as room when shards become fewer, and is not taken from data that needs it.
planned: true
spec: {shards: 2, copies: 1, memory: {max: 1Gi, policy: noeviction}, storage: {type: Volume, tier: {size: 4Gi}}}
script:
  - !settle 60
  - !hold-data 3000
  - !spec {shards: 1}
  - !turns 5
  - !expect {condition: Progressing, status: "False", reason: TooLittleMemory}
  - !hold-data 2000
  - !settle 200
  - !spec {shards: 1, storage: {type: Volume, tier: {size: 2Gi}}}
  - !turns 5
  - !expect {condition: Progressing, status: "False", reason: DataExceedsMemory}
  - !hold-data 2900
  - !settle 200
