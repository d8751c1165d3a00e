claim: A full cache that evicts keys may shrink. Its slots move in small parts, so that each shard keeps the keys that are used, and the status says that keys go.
planned: true
spec: {shards: 3, copies: 1, memory: {max: 1Gi, policy: allkeys-lru}}
script:
  - !settle 60
  - !hold-data 1024
  - !spec {shards: 2}
  - !turns 5
  - !expect {condition: Progressing, status: "True", reason: Working}
  - !settle 300
