# Two buckets in one cluster: ringmaster playground -f docs/examples/buckets.yaml
apiVersion: cache.ringmaster.dev/v1alpha1
kind: CacheCluster
metadata: {name: playground}
spec:
  shards: 2
  copies: 2
  memory: {max: 256Mi}
  maintenance: {lingerSeconds: 2}
  auth: {passwordSecret: {name: admin}}
---
apiVersion: cache.ringmaster.dev/v1alpha1
kind: CacheBucket
metadata: {name: shop}
spec: {cluster: playground, memory: 256Mi, requestsPerSecond: 5000, ttl: {default: 1h, max: 24h}}
---
apiVersion: cache.ringmaster.dev/v1alpha1
kind: CacheBucket
metadata: {name: blog}
spec: {cluster: playground, memory: 1Mi}
---
{apiVersion: v1, kind: Secret, metadata: {name: admin}, stringData: {password: admin-password}}
---
# For the playground alone. On Kubernetes leave these two out: the operator makes them.
{apiVersion: v1, kind: Secret, metadata: {name: shop}, stringData: {password: shop-password}}
---
{apiVersion: v1, kind: Secret, metadata: {name: blog}, stringData: {password: blog-password}}
