claim: The number of shards is changed back while slots move. What was begun is taken back, and nothing is left over.
planned: true
# With Services, the status would report the wait for their addresses instead of the progress of the slots.
spec: {shards: 2, copies: 2, addresses: Pods}
script:
  - !settle 60
  - !spec {shards: 4}
  - !turns 11
  - !spec {shards: 2}
  - !settle 200
  - !spec {shards: 1}
  - !turns 4
  - !spec {shards: 2}
  - !settle 200
