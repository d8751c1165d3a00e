# A store that survives a power cut: each member writes to a volume of the default StorageClass.
apiVersion: cache.ringmaster.dev/v1alpha1
kind: CacheCluster
metadata:
  name: carts
spec:
  shards: 3
  copies: 2
  memory:
    max: 256Mi
    policy: noeviction
  storage:
    # Acknowledge a write only once it is on the disks of both copies.
    sync: always
