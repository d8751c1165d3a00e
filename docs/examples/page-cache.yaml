# A cache for rendered pages or query results, which the application can recompute. Redis Cluster clients connect to
# pages:6379.
apiVersion: cache.ringmaster.dev/v1alpha1
kind: CacheCluster
metadata:
  name: pages
spec:
  shards: 2
  # The replica keeps the cache warm through a crash. Even with `copies: 1`, drains and rolling updates keep the data.
  copies: 2
  memory:
    max: 512Mi
    # When memory is full, keep the keys that give the most hits for their size.
    policy: allkeys-density
  # Clients without cluster support connect to pages-outside:6378, where all shards look like one server.
  expose:
    type: ClusterIP
