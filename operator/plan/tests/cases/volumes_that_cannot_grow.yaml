claim: Where the class refuses a larger size, members are replaced spare first. The witness keeps its volume.
planned: true
spec: {shards: 1, copies: 2, storage: {type: Volume, size: 4Gi, className: fixed}}
script:
  - !settle 60
  - !spec {storage: {type: Volume, size: 8Gi, className: fixed}}
  - !settle 400
  - !expect-volumes "3:4Gi 4:8Gi 5:8Gi"
