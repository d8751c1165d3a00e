# A session store for applications with a Redis Cluster client. The Secret sessions-connection has its address and
# its password.
#
# If your session library needs a single Redis server, set `shards: 1` and `clusterMode: false` before you create the
# cluster.
apiVersion: cache.ringmaster.dev/v1alpha1
kind: CacheCluster
metadata:
  name: sessions
spec:
  shards: 3
  # Each shard has a primary and one replica, in different zones where possible.
  copies: 2
  memory:
    # Per shard, so the cluster holds 768Mi of sessions.
    max: 256Mi
    # Evicting a session would log its user out, so reject writes when memory is full. Give every session a TTL.
    # With this policy, members also keep their data on volumes of the default StorageClass.
    policy: noeviction
  consistency:
    # If a shard's last in-sync copy is lost, continue from one that had fallen behind. A session that ended in those
    # last moments may come back. If that is worse than logging everybody out, use `StartEmpty`.
    onDataLoss: ResumeStale
