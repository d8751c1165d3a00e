claim: Two members need a witness, and four do not. It goes after others have come, and comes before they go.
planned: true
spec: {shards: 1, copies: 2}
script:
  - !settle 60
  - !spec {shards: 2}
  - !settle 200
  - !spec {shards: 1}
  - !settle 200
