claim: Without eviction, a move whose target fills up is given up, so that its clients have room. It begins again once there is room for it.
planned: true
spec: {shards: 3, copies: 1, memory: {max: 1Gi, policy: noeviction}, storage: {type: Memory}}
script:
  - !settle 60
  - !hold-data 600
  - !spec {shards: 2}
  - !turns 3
  - !hold-data 900
  - !turns 10
  - !expect {condition: Progressing, status: "False", reason: TooLittleMemory}
  - !turns 30
  - !expect-moves 0
  - !expect {condition: Progressing, status: "False", reason: TooLittleMemory}
  - !hold-data 500
  - !settle 200
