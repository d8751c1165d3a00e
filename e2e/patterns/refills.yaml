# The smallest cluster in which one shard can fail over while a member of another one forwards.
apiVersion: cache.ringmaster.dev/v1alpha1
kind: CacheCluster
metadata:
  name: refills
spec:
  shards: 2
  copies: 2
  memory: {max: 256Mi}
  auth: {generatePassword: false}
  maintenance: {lingerSeconds: 2}
