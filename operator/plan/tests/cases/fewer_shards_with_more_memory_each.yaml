claim: The shards that are left get the memory that they need by the same change. Slots move to them once their members have it.
planned: true
spec: {shards: 3, copies: 2, memory: {max: 1Gi, policy: noeviction}, storage: {type: Memory}}
script:
  - !settle 60
  - !hold-data 800
  - !spec {shards: 2, memory: {max: 2Gi, policy: noeviction}}
  - !turns 5
  - !expect {condition: Progressing, status: "True", reason: Replacing}
  - !settle 900
