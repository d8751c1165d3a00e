claim: A paused cluster is left as it is, also while its node is drained, and a lost primary has a successor all the same.
planned: false
spec: {shards: 1, copies: 3}
script:
  - !settle 60
  - !spec {maintenance: {paused: true}, image: "ringmaster-node:2"}
  - !cordon node1
  - !turns 100
  - !expect {condition: Progressing, status: "False", reason: Paused}
  - !expect-members [1, 2, 3]
  - !restart-process 1
  - !turns 5
  - !expect {condition: Ready, status: "True", reason: Serving}
  - !spec {image: "ringmaster-node:2"}
  - !settle 400
  - !expect-members [5, 6, 7]
