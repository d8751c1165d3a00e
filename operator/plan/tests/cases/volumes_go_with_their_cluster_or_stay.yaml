claim: onDelete ties the volumes to the cluster and unties them, and replaces nobody.
planned: true
spec: {shards: 1, copies: 2, storage: {type: Volume, onDelete: Delete}}
script:
  - !settle 60
  - !expect-volumes "1:5Gi+ 2:5Gi+ 3:5Gi+"
  - !spec {storage: {type: Volume}}
  - !settle 5
  - !expect-volumes "1:5Gi 2:5Gi 3:5Gi"
