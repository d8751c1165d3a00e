claim: A move to a shard whose disk stops is taken back, and begun again once the disk works.
planned: true
spec: {shards: 2, copies: 2, storage: {type: Volume}}
script:
  - !settle 60
  - !spec {shards: 1}
  - !turns 2
  - !disk-problems {2: Full}
  - !turns 20
  - !expect-members [1, 2, 3, 4, 5]
  - !disk-problems {}
  - !settle 200
