claim: The shards that would be left have room for all data together, but one of them has not. That is refused, too.
planned: true
spec: {shards: 3, copies: 1, memory: {max: 1Gi, policy: noeviction}, storage: {type: Memory}}
script:
  - !settle 60
  - !hold-data-in {0: 1000, 1: 100, 2: 600}
  - !spec {shards: 2}
  - !turns 5
  - !expect {condition: Progressing, status: "False", reason: TooLittleMemory}
  - !hold-data-in {0: 600, 1: 100, 2: 600}
  - !settle 200
