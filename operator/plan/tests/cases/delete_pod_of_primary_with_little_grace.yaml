claim: A primary that is killed before its spare has come has handed over by itself, and its shard gets its copies back.
planned: false
spec: {shards: 1, copies: 2}
script:
  - !settle 60
  - !refuse-pods true
  - !delete-pod 1
  - !hand-over 2
  - !turns 20
  - !kill-pod 1
  - !refuse-pods false
  - !settle 90
