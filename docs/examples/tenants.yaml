# One cluster that several applications share. Each CacheBucket has its own keyspace, password and limits.
#
# For each bucket, the operator creates a Service and a Secret with the bucket's name. The Secret holds the address and
# the generated password. The cluster's own password, in the Secret shared-connection, is for administrators.
apiVersion: cache.ringmaster.dev/v1alpha1
kind: CacheCluster
metadata:
  name: shared
spec:
  shards: 2
  copies: 2
  memory:
    # Per shard. The 1Gi in total covers the quotas of all buckets.
    max: 512Mi
    # Buckets that evict follow this policy, too.
    policy: allkeys-density
  # This policy has no volumes by default, but the jobs of `mailer` must survive a power cut.
  storage: {type: Volume}
---
apiVersion: cache.ringmaster.dev/v1alpha1
kind: CacheBucket
metadata:
  name: catalog
spec:
  cluster: shared
  # Above this quota, only this bucket's keys are evicted.
  memory: 512Mi
  # Keys that are written without a TTL expire after an hour, and no key lives longer than a day.
  ttl: {default: 1h, max: 24h}
---
apiVersion: cache.ringmaster.dev/v1alpha1
kind: CacheBucket
metadata:
  name: reports
spec:
  cluster: shared
  memory: 128Mi
  # Requests above this rate are delayed, so that a batch job cannot starve the other tenants.
  requestsPerSecond: 2000
---
apiVersion: cache.ringmaster.dev/v1alpha1
kind: CacheBucket
metadata:
  name: mailer
spec:
  cluster: shared
  memory: 64Mi
  # A job queue combines any keys in transactions and scripts, and must not lose jobs to eviction.
  placement: OneShard
  whenFull: Reject
