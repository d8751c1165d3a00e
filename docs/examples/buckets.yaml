# Two buckets with fixed passwords, for the playground: ringmaster playground -f docs/examples/buckets.yaml
# For Kubernetes, start from tenants.yaml.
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
# These two Secrets are only for the playground. On Kubernetes, the operator generates them.
{apiVersion: v1, kind: Secret, metadata: {name: shop}, stringData: {password: shop-password}}
---
{apiVersion: v1, kind: Secret, metadata: {name: blog}, stringData: {password: blog-password}}
