# A job queue for Sidekiq, Celery, RQ or BullMQ. Workers connect to redis://jobs:6379, as to a single Redis server.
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
    policy: noeviction
  consistency:
    # If the last in-sync copy is lost, continue from one that had fallen behind. The newest jobs may be missing, and
    # finished ones may run again. The default with volumes, `Wait`, stops the queue until you decide.
    onDataLoss: ResumeStale
  storage:
    # Jobs survive the loss of both pods, apart from the last two seconds. Volumes use the default StorageClass.
    type: Volume
