claim: A full cache that evicts only keys that expire may shrink, if its keys do.
planned: true
spec: {shards: 2, copies: 1, memory: {max: 1Gi, policy: volatile-lru}, storage: {type: Memory}}
script:
  - !settle 60
  - !keys-expire true
  - !hold-data 1024
  - !spec {shards: 1}
  - !settle 300
  - !expect {condition: Progressing, status: "False", reason: Settled}
