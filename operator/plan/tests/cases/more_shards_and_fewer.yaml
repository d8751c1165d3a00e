claim: A cluster grows from three to five shards and shrinks again. Every shard has its copies before it gets slots, and is dissolved when it has none.
planned: true
spec: {shards: 3, copies: 2}
script:
  - !settle 60
  - !spec {shards: 5}
  - !turns 8
  - !settle 120
  - !spec {shards: 3}
  - !turns 6
  - !settle 200
