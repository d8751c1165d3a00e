claim: A move whose target is full is given up, though shards that are wanted meanwhile never start.
planned: true
spec: {shards: 3, copies: 1, memory: {max: 1Gi, policy: noeviction}, storage: {type: Memory}}
script:
  - !settle 60
  - !hold-data 600
  - !spec {shards: 2}
  - !turns 3
  - !hold-data 900
  - !refuse-pods true
  - !spec {shards: 4}
  - !turns 3
  - !expect-moves 1
  - !turns 40
  - !expect-moves 0
  - !refuse-pods false
  - !hold-data 300
  - !settle 200
