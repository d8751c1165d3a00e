# A job queue for Sidekiq, Celery, RQ or BullMQ. Workers connect to the `uri` in the Secret jobs-connection, as to a
# single Redis server.
apiVersion: cache.ringmaster.dev/v1alpha1
kind: CacheCluster
metadata:
  name: jobs
spec:
  # Queue libraries use transactions and scripts over many keys, so they need one shard without the cluster protocol.
  # `clusterMode` cannot be changed later.
  shards: 1
  clusterMode: false
  copies: 2
  memory:
    max: 512Mi
    # The default, `allkeys-lru`, would silently drop jobs when memory is full. With this, enqueueing fails instead.
    # Members also get volumes of the default StorageClass, so jobs survive a power cut, apart from the last two seconds.
    policy: noeviction
  consistency:
    # If the last in-sync copy is lost, continue from one that had fallen behind. The newest jobs may be missing, and
    # finished ones may run again. The default with volumes, `Wait`, stops the queue until you decide.
    onDataLoss: ResumeStale
