# A manifest for clients that do not speak cluster, with many fields that need no other object.
apiVersion: cache.ringmaster.dev/v1alpha1
kind: CacheCluster
metadata:
  name: plain
spec:
  shards: 1
  copies: 2
  clusterMode: false
  threads: 2
  memory: {max: 64Mi, policy: allkeys-lru}
  resources: {requests: {cpu: 100m}, limits: {cpu: "2"}}
  consistency: {acks: inSync, minInSync: 1, copyLagMs: 1000, onDataLoss: Wait}
  storage: {type: Memory}
  placement: {spread: topology.kubernetes.io/zone, nodeSelector: {kubernetes.io/os: linux}, tolerations: []}
  maintenance: {onCordon: Replace, maxSurge: 1, repairAfterSeconds: 60, lingerSeconds: 15, syncBytesPerSecond: 64Mi}
