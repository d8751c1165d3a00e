# A store for data that exists nowhere else, such as shopping carts. Redis Cluster clients connect to store:6379.
apiVersion: cache.ringmaster.dev/v1alpha1
kind: CacheCluster
metadata:
  name: store
spec:
  shards: 2
  copies: 3
  memory:
    max: 256Mi
    # Never evict data: reject writes when memory is full, and keep it on volumes of the default StorageClass.
    policy: noeviction
  consistency:
    # Reject writes unless two copies can store them. With three copies, one may fail without stopping writes.
    minInSync: 2
  storage:
    # Acknowledge a write only after every in-sync copy has flushed it to disk, so that a power cut loses nothing.
    sync: always
  # Replication does not protect against a mistaken FLUSHALL. For nightly backups, create a Secret with
  # AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, and add:
  #
  # backup: {to: s3://BUCKET/ringmaster, secretName: s3, schedule: "0 3 * * *", keep: 7}
