claim: Without eviction, too little room in the shards that would be left is refused with the figures. Once there is room the cluster shrinks.
planned: true
spec: {shards: 3, copies: 1, memory: {max: 1Gi, policy: noeviction}, storage: {type: Memory}}
script:
  - !settle 60
  - !hold-data 800
  - !spec {shards: 2}
  - !turns 5
  - !expect {condition: Progressing, status: "False", reason: TooLittleMemory}
  - !hold-data 600
  - !settle 200
