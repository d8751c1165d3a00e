claim: Addresses that stay follow the members of a roll, and clients are told of them once there is one for each place.
planned: true
spec: {shards: 1, copies: 2, addresses: Services}
script:
  - !settle 60
  - !spec {image: ringmaster-node:2, addresses: Services}
  - !settle 300
