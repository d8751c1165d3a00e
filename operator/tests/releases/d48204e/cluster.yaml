apiVersion: cache.ringmaster.dev/v1alpha1
kind: CacheCluster
metadata: {name: stored}
spec:
  shards: 1
  copies: 2
  memory: {max: 64Mi}
