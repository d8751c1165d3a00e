claim: Where only keys that expire are evicted and they are too few, a move is given up with the figures, and is not tried again until there is room.
planned: true
spec: {shards: 2, copies: 1, memory: {max: 1Gi, policy: volatile-lru}, storage: {type: Memory}}
script:
  - !settle 60
  - !hold-data 800
  - !spec {shards: 1}
  - !turns 60
  - !expect {condition: Progressing, status: "False", reason: TooLittleMemory}
  - !expect-moves 0
  - !turns 60
  - !expect-moves 0
  - !hold-data 300
  - !settle 200
