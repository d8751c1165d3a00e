apiVersion: cache.ringmaster.dev/v1alpha1
kind: CacheCluster
metadata: {name: memcached}
spec: {shards: 2, copies: 2, memory: {max: 64Mi}, maintenance: {lingerSeconds: 1}, auth: {generatePassword: false}}
