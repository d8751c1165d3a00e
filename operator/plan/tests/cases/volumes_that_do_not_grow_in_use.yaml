claim: Volumes that take a larger size and do not get it have ten minutes. Then their members are replaced.
planned: true
spec: {shards: 1, copies: 2, storage: {type: Volume, size: 4Gi, className: offline}}
script:
  - !settle 60
  - !spec {storage: {type: Volume, size: 8Gi, className: offline}}
  - !turns 590
  - !expect-members [1, 2, 3]
  - !settle 400
  - !expect-volumes "3:4Gi 4:8Gi 5:8Gi"
