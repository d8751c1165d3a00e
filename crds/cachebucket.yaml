apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: cachebuckets.cache.ringmaster.dev
spec:
  conversion:
    strategy: None
  group: cache.ringmaster.dev
  names:
    categories:
    - all
    kind: CacheBucket
    listKind: CacheBucketList
    plural: cachebuckets
    shortNames:
    - cb
    singular: cachebucket
  scope: Namespaced
  versions:
  - additionalPrinterColumns:
    - jsonPath: .spec.cluster
      name: Cluster
      type: string
    - jsonPath: .status.conditions[?(@.type=="Ready")].status
      name: Ready
      type: string
    - jsonPath: .status.state
      name: State
      type: string
    - jsonPath: .status.keys
      name: Keys
      type: integer
    - jsonPath: .status.bytes
      name: Bytes
      type: integer
    - jsonPath: .status.message
      name: Message
      priority: 1
      type: string
    - jsonPath: .metadata.creationTimestamp
      name: Age
      type: date
    name: v1alpha1
    schema:
      openAPIV3Schema:
        description: A tenant of a CacheCluster, with its own keyspace, address, password and limits. Deleting it deletes its keys.
        properties:
          spec:
            description: The desired state of the bucket. Only `cluster` is required.
            properties:
              cluster:
                description: |-
                  The name of a CacheCluster in this namespace. That cluster must require a password. It cannot be changed after
                  the bucket is created.
                type: string
                x-kubernetes-validations:
                - message: cluster must name a CacheCluster in this namespace
                  rule: self.size() >= 1 && self.size() <= 40
                - message: 'cluster cannot be changed, because the keys would not be migrated: create a new CacheBucket'
                  rule: self == oldSelf
              compression:
                description: |-
                  Whether the bucket's strings are compressed, with dictionaries of its own: `Zstd` or `None`. The quota counts
                  their compressed size. Default: the cluster's `memory.compression`.
                enum:
                - None
                - Zstd
                - null
                nullable: true
                type: string
              deletionProtection:
                description: |-
                  With `true`, the API server refuses to delete this CacheBucket. It needs the admission policy that the chart
                  installs. Default: `false`.
                type: boolean
              memcached:
                default: Password
                description: |-
                  How memcached clients authenticate on port 11211 of the bucket's Service. `Password`: with the bucket's name and
                  password. `Open`: not at all, for clients that cannot authenticate; anyone who can reach the members can then
                  use the bucket. Default: `Password`.
                enum:
                - Password
                - Open
                type: string
              memory:
                default: 64Mi
                description: |-
                  The memory quota for the keys and values in all of the bucket's databases, at least `1Mi`. It is divided among
                  the shards that store the bucket. If the data would no longer fit, one change can reduce it by at most half.
                  Default: `64Mi`.
                maxLength: 32
                x-kubernetes-int-or-string: true
                x-kubernetes-validations:
                - message: memory must be a quantity of at least 1Mi, for example 256Mi
                  rule: string(self).size() <= 32 && isQuantity(string(self)) && quantity(string(self)).compareTo(quantity('1Mi')) >= 0
              placement:
                default: Spread
                description: |-
                  Where the bucket's keys are stored. `Spread`: on all shards, so the keys of one transaction or script need a
                  common hash tag. `OneShard`: together on one shard, so any keys can be combined, as on a single server; the
                  bucket must then fit in one shard. It cannot be changed after the bucket is created. Default: `Spread`.
                enum:
                - Spread
                - OneShard
                type: string
                x-kubernetes-validations:
                - message: 'placement cannot be changed, because the keys would not be migrated: create a new CacheBucket'
                  rule: self == oldSelf
              requestsPerSecond:
                default: 0
                description: |-
                  The rate limit of the bucket, divided among its shards. Requests above the limit are delayed; over HTTP they get
                  status 429. Default: `0`, which means no limit.
                format: int32
                type: integer
                x-kubernetes-validations:
                - message: requestsPerSecond must be between 0 (no limit) and 100000000
                  rule: self >= 0 && self <= 100000000
              ttl:
                default: {}
                description: |-
                  The default and maximum time to live (TTL) of keys. Changes apply only to later writes. Default: none, so
                  clients choose the TTL.
                properties:
                  default:
                    description: |-
                      The TTL of keys that are written without one. Each key's TTL is shortened by up to 10%, so that keys do not all
                      expire together. Default: the value of `max`. Example: `1h`.
                    maxLength: 32
                    type: string
                    x-kubernetes-validations:
                    - message: ttl.default must be a duration such as 90s, 30m or 24h
                      rule: self.matches('^([0-9]+h)?([0-9]+m)?([0-9]+s)?$')
                  max:
                    description: 'The maximum TTL. Longer TTLs are reduced to this value. Default: no limit. Example: `24h`.'
                    maxLength: 32
                    type: string
                    x-kubernetes-validations:
                    - message: ttl.max must be a duration such as 90s, 30m or 24h
                      rule: self.matches('^([0-9]+h)?([0-9]+m)?([0-9]+s)?$')
                type: object
              whenFull:
                description: |-
                  What happens above the memory quota. `Evict`: the bucket's own keys are evicted. `Reject`: writes that need
                  memory fail with `OOM`; use this for job queues. Default: `Evict` if the cluster's `memory.policy` is
                  `allkeys-…`, otherwise `Reject`.
                enum:
                - Evict
                - Reject
                - null
                nullable: true
                type: string
            required:
            - cluster
            type: object
          status:
            default:
              observedGeneration: 0
            description: The most recently observed state of the bucket.
            nullable: true
            properties:
              binding:
                description: The Secret with the bucket's address and password, in the format of the Service Binding specification.
                nullable: true
                properties:
                  name:
                    description: 'Name of the referent. This field is effectively required, but due to backwards compatibility is allowed to be empty. Instances of this type with an empty value here are almost certainly wrong. More info: https://kubernetes.io/docs/concepts/overview/working-with-objects/names/#names'
                    type: string
                required:
                - name
                type: object
              bytes:
                default: 0
                description: The memory that the bucket's keys and values use, in bytes.
                format: int64
                type: integer
              compressionRatio:
                description: |-
                  How many times as much memory the bucket would need without compression, such as `3.1`. Absent if nothing is
                  compressed.
                type: string
              conditions:
                default: []
                description: |-
                  `Ready`: the bucket is serving requests. `Accepted`: the current spec is in effect; while this is false, the
                  previous spec applies.
                items:
                  description: Condition contains details for one aspect of the current state of this API Resource.
                  properties:
                    lastTransitionTime:
                      description: lastTransitionTime is the last time the condition transitioned from one status to another. This should be when the underlying condition changed.  If that is not known, then using the time when the API field changed is acceptable.
                      format: date-time
                      type: string
                    message:
                      description: message is a human readable message indicating details about the transition. This may be an empty string.
                      type: string
                    observedGeneration:
                      description: observedGeneration represents the .metadata.generation that the condition was set based upon. For instance, if .metadata.generation is currently 12, but the .status.conditions[x].observedGeneration is 9, the condition is out of date with respect to the current state of the instance.
                      format: int64
                      type: integer
                    reason:
                      description: reason contains a programmatic identifier indicating the reason for the condition's last transition. Producers of specific condition types may define expected values and meanings for this field, and whether the values are considered a guaranteed API. The value should be a CamelCase string. This field may not be empty.
                      type: string
                    status:
                      description: status of the condition, one of True, False, Unknown.
                      type: string
                    type:
                      description: type of condition in CamelCase or in foo.example.com/CamelCase.
                      type: string
                  required:
                  - lastTransitionTime
                  - message
                  - reason
                  - status
                  - type
                  type: object
                type: array
              endpoint:
                description: The hostname of the bucket's Service. It has port 6379 for Redis clients, 80 for HTTP and 11211 for memcached.
                type: string
              keys:
                default: 0
                description: The number of keys in the bucket, at most a minute old.
                format: int64
                type: integer
              message:
                default: ''
                description: The message of the most important condition.
                type: string
              observedGeneration:
                default: 0
                description: The `metadata.generation` that this status describes.
                format: int64
                type: integer
              state:
                default: ''
                description: The one-word reason of the most important condition.
                type: string
            type: object
        required:
        - spec
        title: CacheBucket
        type: object
        x-kubernetes-validations:
        - message: metadata.name must be at most 63 lowercase letters, digits and '-', start with a letter and not be default, because a Service and a user are named after it
          rule: self.metadata.name.size() <= 63 && self.metadata.name.matches('^[a-z]([-a-z0-9]*[a-z0-9])?$') && self.metadata.name != 'default'
        - message: 'memory cannot be reduced by more than half in one change, because keys that no longer fit are evicted immediately: reduce it in steps'
          rule: '!isQuantity(string(self.spec.memory)) || !isQuantity(string(oldSelf.spec.memory)) || quantity(string(self.spec.memory)).add(quantity(string(self.spec.memory))).compareTo(quantity(string(oldSelf.spec.memory))) >= 0 || !has(self.status) || !has(self.status.bytes) || quantity(string(self.spec.memory)).sub(self.status.bytes).compareTo(quantity(''0'')) >= 0'
        - message: metadata.name must differ from spec.cluster, because the cluster's Service already has that name
          rule: self.metadata.name != self.spec.cluster
    served: true
    storage: true
    subresources:
      status: {}
