apiVersion: cache.ringmaster.dev/v1alpha1
kind: CacheCluster
metadata: {name: stored}
spec:
  shards: 1
  copies: 2
  memory: {max: 64Mi}
  maintenance: {lingerSeconds: 1}
  storage: {type: Volume, sync: always}
  auth: {passwordSecret: {name: admin}}
---
apiVersion: v1
kind: Secret
metadata: {name: admin}
stringData: {password: secret}
---
apiVersion: cache.ringmaster.dev/v1alpha1
kind: CacheBucket
metadata: {name: shop}
spec: {cluster: stored, memory: 8Mi}
---
apiVersion: v1
kind: Secret
metadata: {name: shop}
stringData: {password: secret}
