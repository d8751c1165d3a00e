claim: What has arrived of a move cannot be evicted. If that alone is more than the target may hold, the move is given up, and begins again.
planned: true
spec: {shards: 1, copies: 1, memory: {max: 8Gi, policy: allkeys-lru}}
script:
  - !settle 60
  - !keys-expire true
  - !hold-data 7000
  - !spec {shards: 2}
  - !turns 5
  - !expect-moves 1
  - !spec {shards: 2, memory: {max: 1Gi, policy: allkeys-lru}}
  - !turns 5
  - !expect-moves 1
  - !turns 60
  - !expect {condition: Progressing, status: "False", reason: TooLittleMemory}
  - !expect-moves 0
  - !hold-data 1000
  - !spec {shards: 2, memory: {max: 1Gi, policy: allkeys-lru}, maintenance: {lingerSeconds: 30}}
  - !settle 200
  - !expect {condition: Progressing, status: "False", reason: Settled}
