claim: The image changes while the first members of a new shard are planned. The shard is founded, a canary passes, and every member gets the image.
planned: true
spec: {shards: 3, copies: 2}
script:
  - !settle 60
  - !spec {shards: 4}
  - !turns 2
  - !spec {shards: 4, image: "ringmaster-node:2"}
  - !settle 900
  - !expect-image "ringmaster-node:2"
