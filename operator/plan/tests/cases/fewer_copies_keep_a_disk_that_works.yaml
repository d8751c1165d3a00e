claim: A copy that is one more than wanted stays while no other copy of its shard writes to its disk.
planned: false
spec: {shards: 1, copies: 2, storage: {type: Volume}}
script:
  - !settle 60
  - !disk-problems {1: Full}
  - !spec {copies: 1}
  - !turns 100
  - !expect-volumes "1:5Gi 2:5Gi"
  - !disk-problems {}
  - !settle 200
  - !expect-volumes "1:5Gi"
