claim: A node is drained while the cluster grows.
planned: true
spec: {shards: 2, copies: 2}
script:
  - !settle 60
  - !spec {shards: 3}
  - !turns 5
  - !drain node1
  - !settle 200
  - !uncordon node1
  - !settle 200
