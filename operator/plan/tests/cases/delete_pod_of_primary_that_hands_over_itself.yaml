claim: A primary that was asked to end and has handed over by itself is replaced like any replica, and its successor stays.
planned: true
spec: {shards: 1, copies: 2}
script:
  - !settle 60
  - !refuse-pods true
  - !delete-pod 1
  - !hand-over 2
  - !turns 20
  - !refuse-pods false
  - !settle 90
