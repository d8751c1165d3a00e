claim: The image changes while the first members of a new shard are planned. They are made from the new one, and the shard is founded.
planned: true
spec: {shards: 3, copies: 2, maintenance: {canarySeconds: 0}}
script:
  - !settle 60
  - !spec {shards: 4}
  - !turns 2
  - !spec {shards: 4, image: "ringmaster-node:2"}
  - !settle 900
