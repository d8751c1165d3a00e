# For clients that do not speak cluster: one shard, any keys together, 16 databases.
apiVersion: cache.ringmaster.dev/v1alpha1
kind: CacheCluster
metadata:
  name: frameworks
spec:
  shards: 1
  copies: 2
  clusterMode: false
  # Queues must not lose what they keep.
  memory: {max: 256Mi, policy: noeviction}
  auth: {generatePassword: false}
  maintenance: {lingerSeconds: 2, repairAfterSeconds: 10}
