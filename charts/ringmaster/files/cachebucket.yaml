apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: cachebuckets.cache.ringmaster.dev
spec:
  group: cache.ringmaster.dev
  names:
    categories:
    - all
    kind: CacheBucket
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
        description: A part of a CacheCluster with keys, an address, a password and limits of its own. Deleting it deletes its keys.
        properties:
          spec:
            description: The bucket that is wanted. Every field but `cluster` has a default.
            properties:
              cluster:
                description: The name of a CacheCluster in this namespace that asks for a password. It cannot be changed later.
                type: string
                x-kubernetes-validations:
                - message: cluster must name a CacheCluster of this namespace
                  rule: self.size() >= 1 && self.size() <= 40
                - message: 'cluster cannot be changed, because the keys would not move: make another bucket'
                  rule: self == oldSelf
              memcached:
                default: Password
                description: |-
                  What port 11211 of its Service asks of memcached's clients. `Password`: the bucket's name and password. `Open`: nothing, for clients
                  that cannot send them; then everybody who reaches the members can use the bucket. Default: Password.
                enum:
                - Password
                - Open
                type: string
              memory:
                default: 64Mi
                description: |-
                  How much memory its keys and values may take in all shards together, at least 1Mi. Beyond it, keys of this bucket are evicted.
                  Each shard has a share. Default: 64Mi.
                maxLength: 32
                nullable: false
                x-kubernetes-int-or-string: true
                x-kubernetes-validations:
                - message: memory must be a quantity of at least 1Mi, for example 256Mi
                  rule: string(self).size() <= 32 && isQuantity(string(self)) && quantity(string(self)).compareTo(quantity('1Mi')) >= 0
              requestsPerSecond:
                default: 0
                description: |-
                  How many requests all shards together execute for it each second. Further ones wait; HTTP answers 429. Each shard has a share.
                  Default: 0, which stands for no limit.
                format: int32
                type: integer
                x-kubernetes-validations:
                - message: requestsPerSecond must lie between 0 (no limit) and 100000000
                  rule: self >= 0 && self <= 100000000
              ttl:
                default: {}
                description: 'For how long keys live that are written from now on. Default: as clients say.'
                properties:
                  default:
                    description: |-
                      The time to live of keys that are written without one. Each ends up to a tenth earlier, so that they do not end together. Default:
                      `max`. Example: 1h.
                    maxLength: 32
                    type: string
                    x-kubernetes-validations:
                    - message: ttl.default must be a duration such as 90s, 30m or 24h
                      rule: self.matches('^([0-9]+h)?([0-9]+m)?([0-9]+s)?$')
                  max:
                    description: 'The longest time to live. A longer one is cut to this. Default: no limit. Example: 24h.'
                    maxLength: 32
                    type: string
                    x-kubernetes-validations:
                    - message: ttl.max must be a duration such as 90s, 30m or 24h
                      rule: self.matches('^([0-9]+h)?([0-9]+m)?([0-9]+s)?$')
                type: object
            required:
            - cluster
            type: object
          status:
            description: What the operator last found out about the bucket.
            nullable: true
            properties:
              binding:
                description: The Secret with its address and its password, as the Service Binding specification names it.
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
                description: How much memory they take.
                format: int64
                type: integer
              conditions:
                default: []
                description: '`Ready`: the bucket is served. `Accepted`: its specification is in force; where it is not, the former one holds.'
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
                description: 'The host of its Service: port 6379 for Redis clients, 80 for HTTP, 11211 for memcached.'
                type: string
              keys:
                default: 0
                description: How many keys it has, as of the last minute.
                format: int64
                type: integer
              message:
                default: ''
                description: The message of the same condition.
                type: string
              observedGeneration:
                default: 0
                description: The `metadata.generation` of the specification that this status is about.
                format: int64
                type: integer
              state:
                default: ''
                description: The reason of the condition that matters most at present, in one word.
                type: string
            type: object
        required:
        - spec
        title: CacheBucket
        type: object
        x-kubernetes-validations:
        - message: 'metadata.name must be at most 63 lower-case letters, digits and ''-'', begin with a letter, and not be default: a Service and a user are named after it'
          rule: self.metadata.name.size() <= 63 && self.metadata.name.matches('^[a-z]([-a-z0-9]*[a-z0-9])?$') && self.metadata.name != 'default'
        - message: a bucket needs another name than its cluster, whose Service has that name
          rule: self.metadata.name != self.spec.cluster
    served: true
    storage: true
    subresources:
      status: {}
