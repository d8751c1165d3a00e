apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: cacheclusters.cache.ringmaster.dev
spec:
  group: cache.ringmaster.dev
  names:
    categories:
    - all
    kind: CacheCluster
    plural: cacheclusters
    shortNames:
    - cc
    singular: cachecluster
  scope: Namespaced
  versions:
  - additionalPrinterColumns:
    - jsonPath: .status.shards.summary
      name: Shards
      type: string
    - jsonPath: .status.copies.summary
      name: Copies
      type: string
    - jsonPath: .status.conditions[?(@.type=="Ready")].status
      name: Ready
      type: string
    - jsonPath: .status.state
      name: State
      type: string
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
        description: A sharded, replicated cache whose members are replaced before they are removed.
        properties:
          spec:
            description: The cache that is wanted. Every field but `shards` and `copies` has a default.
            properties:
              addresses:
                description: Which addresses clients of the Redis Cluster protocol are told.
                enum:
                - Pods
                - Services
                nullable: true
                type: string
              auth:
                default: {}
                description: 'Who may use the cache, and with which password. Default: everybody, without one.'
                properties:
                  passwordSecret:
                    description: |-
                      Where the password is kept of the user `default`, who is everybody that gives no name. Default: clients need none. The Secret
                      may hold several passwords, one on each line, and each of them is valid. To change the password without an interruption,
                      add the new one as another line, wait two minutes, give it to the clients, and remove the old line. Naming another Secret or
                      another key replaces every member, one after the other.
                    nullable: true
                    properties:
                      key:
                        default: password
                        description: 'The key in the Secret. Default: password.'
                        type: string
                        x-kubernetes-validations:
                        - message: passwordSecret.key must name a key of that Secret, for example password
                          rule: self.size() >= 1 && self.size() <= 253
                      name:
                        description: The name of a Secret in this namespace.
                        type: string
                        x-kubernetes-validations:
                        - message: passwordSecret.name must name a Secret of this namespace
                          rule: self.size() >= 1 && self.size() <= 253
                    required:
                    - name
                    type: object
                  users:
                    description: |-
                      Further users, at most 64, which clients cannot change. Default: none. Where there are any, either `passwordSecret` is given or
                      `default` is one of them. A change replaces no member. Example: `[{name: shop, rules: "~shop:* +@all -@dangerous",
                      passwordSecret: {name: shop-cache}}]`.
                    items:
                      description: Somebody who may use a part of the cache.
                      properties:
                        name:
                          description: 'The name that clients give. Example: shop.'
                          maxLength: 128
                          type: string
                          x-kubernetes-validations:
                          - message: auth.users[].name must be a word of ASCII characters, for example shop
                            rule: self.matches('^[!-~]+$')
                        passwordSecret:
                          description: |-
                            Where the user's passwords are kept, one on each line. All of them are valid, and a change holds within a minute. Default: none,
                            which needs `nopass` or `off` in `rules`.
                          nullable: true
                          properties:
                            key:
                              default: password
                              description: 'The key in the Secret. Default: password.'
                              type: string
                              x-kubernetes-validations:
                              - message: passwordSecret.key must name a key of that Secret, for example password
                                rule: self.size() >= 1 && self.size() <= 253
                            name:
                              description: The name of a Secret in this namespace.
                              type: string
                              x-kubernetes-validations:
                              - message: passwordSecret.name must name a Secret of this namespace
                                rule: self.size() >= 1 && self.size() <= 253
                          required:
                          - name
                          type: object
                        rules:
                          description: 'What the user may do, in the words of `ACL SETUSER`. Passwords are kept in a Secret. Example: `~shop:* +@all -@dangerous`.'
                          maxLength: 2048
                          type: string
                      required:
                      - name
                      - rules
                      type: object
                    maxItems: 64
                    type: array
                    x-kubernetes-list-map-keys:
                    - name
                    x-kubernetes-list-type: map
                    x-kubernetes-validations:
                    - message: each of auth.users needs passwordSecret, or nopass or off in its rules
                      rule: self.all(user, has(user.passwordSecret) || user.rules.matches('(^|[[:space:]])(nopass|off)([[:space:]]|$)'))
                    - message: 'auth.users[].rules may hold no passwords: put passwords into a Secret, and name it in passwordSecret'
                      rule: self.all(user, !user.rules.matches('(^|[[:space:](])[<>#!]'))
                type: object
              backup:
                description: |-
                  Backups in object storage. Default: none. A change replaces no member. Example:
                  `{to: s3://bucket/path, secretName: s3, schedule: "0 3 * * *", keep: 7}`.
                nullable: true
                properties:
                  deadlineSeconds:
                    description: 'After how many seconds a backup is given up, from 10 to 86400. A scheduled one also ends when the next one is due. Default: 3600.'
                    format: int32
                    nullable: true
                    type: integer
                    x-kubernetes-validations:
                    - message: backup.deadlineSeconds must lie between 10 and 86400
                      rule: self >= 10 && self <= 86400
                  keep:
                    default: 7
                    description: 'How many scheduled backups stay, at least 1. Each one that is completed deletes the older ones of this cluster. Default: 7.'
                    format: int32
                    type: integer
                    x-kubernetes-validations:
                    - message: backup.keep must lie between 1 and 1000
                      rule: self >= 1 && self <= 1000
                  schedule:
                    description: 'When a backup is taken: the five fields of cron, in UTC. Default: only when a CacheBackup is created. Example: `0 3 * * *`.'
                    maxLength: 256
                    type: string
                  secretName:
                    description: |-
                      The Secret of this namespace with `AWS_ACCESS_KEY_ID` and `AWS_SECRET_ACCESS_KEY` and, where needed, `AWS_REGION` and `AWS_ENDPOINT_URL`.
                      Default: none, for a `pod.serviceAccountName` that has a role at AWS.
                    maxLength: 253
                    type: string
                  to:
                    description: 'Each backup gets a folder `CLUSTER/NAME` below this. Example: `s3://bucket/path`.'
                    maxLength: 512
                    type: string
                    x-kubernetes-validations:
                    - message: backup.to must be like s3://bucket/path
                      rule: self.matches('^s3://[a-zA-Z0-9][-a-zA-Z0-9._]*(/[-a-zA-Z0-9._=]+)*/?$')
                required:
                - to
                type: object
              clusterMode:
                default: true
                description: |-
                  Whether clients speak the Redis Cluster protocol. With `false`, which needs `shards: 1`, clients connect as to a single
                  Redis server. Default: true. It cannot be changed later.
                type: boolean
                x-kubernetes-validations:
                - message: 'clusterMode cannot be changed, because clients of one kind fail at members of the other: make a second CacheCluster and move over'
                  rule: self == oldSelf
              config:
                additionalProperties:
                  maxLength: 1024
                  x-kubernetes-int-or-string: true
                description: |-
                  Settings by the names of `CONFIG SET`, which clients then cannot change. Default: none, and clients may set them. A change
                  replaces no member. Put `yes` and `no` between quotes. Example: `{notify-keyspace-events: Ex}`.
                maxProperties: 128
                type: object
              consistency:
                default:
                  acks: inSync
                  copyLagMs: 1000
                  minInSync: 1
                description: When a write is answered, and what happens when copies are missing. A change replaces no member.
                properties:
                  acks:
                    default: inSync
                    description: |-
                      When a command is answered. `inSync`: once every copy that is in sync holds the write, so that a failover loses none.
                      `primary`: once the primary has executed it, which is faster and may lose the last writes. Default: inSync.
                    enum:
                    - inSync
                    - primary
                    type: string
                  copyLagMs:
                    default: 1000
                    description: |-
                      For how many milliseconds writes wait for a replica that does not acknowledge them, from 250 to 60000. After that the replica
                      counts as out of sync, and they are answered without it. Default: 1000.
                    format: int32
                    type: integer
                    x-kubernetes-validations:
                    - message: consistency.copyLagMs must lie between 250 and 60000
                      rule: self >= 250 && self <= 60000
                  minInSync:
                    default: 1
                    description: |-
                      How many copies must be in sync, the primary included, for writes to be accepted; at most `copies`. Default: 1, so that a
                      shard is written to for as long as it has a copy.
                    format: int32
                    type: integer
                    x-kubernetes-validations:
                    - message: consistency.minInSync must lie between 1 and copies
                      rule: self >= 1 && self <= 5
                  onDataLoss:
                    description: |-
                      What a shard does after it has lost its last copy in sync. `StartEmpty`: it goes on without data. `Wait`: it is not served
                      until you change this to `StartEmpty`. Default: Wait with `storage.type: Volume`, else StartEmpty.
                    enum:
                    - Wait
                    - StartEmpty
                    - null
                    nullable: true
                    type: string
                type: object
              copies:
                description: |-
                  How many members hold each shard, the primary included, from 1 to 5. With 2 or more, the loss of one member costs no
                  data. Example: 2.
                format: int32
                type: integer
                x-kubernetes-validations:
                - message: copies must lie between 1 and 5, the primary included; 2 survives the loss of a member
                  rule: self >= 1 && self <= 5
              expose:
                description: |-
                  One address for clients without cluster support, load balancers and tools: a Service `NAME-outside`, port 6378, at which the whole cluster
                  looks like a single server. It comes once all members have a version that knows the port. Default: none. A change replaces no member.
                  Example: `{type: LoadBalancer}`.
                nullable: true
                properties:
                  annotations:
                    additionalProperties:
                      type: string
                    description: |-
                      Annotations of the Service, by which load balancers are configured. Default: none. Example:
                      `{service.beta.kubernetes.io/aws-load-balancer-scheme: internal}`.
                    type: object
                  type:
                    default: ClusterIP
                    description: |-
                      From where the address can be reached, as the type of a Service. `ClusterIP`: from within Kubernetes. `NodePort` and `LoadBalancer`:
                      from outside, too. Default: ClusterIP.
                    enum:
                    - ClusterIP
                    - LoadBalancer
                    - NodePort
                    type: string
                type: object
              image:
                description: |-
                  The image that members run, for example `registry.example/ringmaster-node:1.2.3`. Default: the image that came with the
                  operator when the cluster was created; a later upgrade of the operator does not change it. A change replaces every member,
                  one after the other.
                type: string
                x-kubernetes-validations:
                - message: image must be an image reference such as registry.example/ringmaster-node:1.2.3
                  rule: self.size() <= 512 && !self.contains(' ')
              imagePullSecrets:
                description: |-
                  Secrets in this namespace with the credentials of the image's registry. Default: none. Example: `[{name: registry}]`. A
                  change replaces every member, one after the other.
                items:
                  description: LocalObjectReference contains enough information to let you locate the referenced object inside the same namespace.
                  properties:
                    name:
                      description: 'Name of the referent. This field is effectively required, but due to backwards compatibility is allowed to be empty. Instances of this type with an empty value here are almost certainly wrong. More info: https://kubernetes.io/docs/concepts/overview/working-with-objects/names/#names'
                      type: string
                  required:
                  - name
                  type: object
                type: array
              maintenance:
                default:
                  lingerSeconds: 60
                  maxSurge: 1
                  onCordon: Replace
                  repairAfterSeconds: 60
                description: How members are replaced. A change replaces no member.
                properties:
                  canarySeconds:
                    description: |-
                      For how many seconds the first member of another image has to follow its primary, and then for how many it has to serve, before
                      any other member is made from that image. From 0 to 86400; with 0 there is no canary, and no roll is aborted. Default: 60.
                    format: int32
                    type: integer
                    x-kubernetes-validations:
                    - message: maintenance.canarySeconds must lie between 0 and 86400
                      rule: self >= 0 && self <= 86400
                  lingerSeconds:
                    default: 60
                    description: |-
                      For how many seconds a replaced member stays to redirect clients to the others, from 0 to 3600. They are counted from its
                      last use by a client, and end after ten minutes in any case, or after this time if it is longer. Clients should read the
                      cluster's topology at least as often. Default: 60.
                    format: int32
                    type: integer
                    x-kubernetes-validations:
                    - message: maintenance.lingerSeconds must lie between 0 and 3600
                      rule: self >= 0 && self <= 3600
                  maxSurge:
                    default: 1
                    description: 'How many members are replaced at a time after the specification has changed, from 1 to 20. Default: 1.'
                    format: int32
                    type: integer
                    x-kubernetes-validations:
                    - message: maintenance.maxSurge must lie between 1 and 20
                      rule: self >= 1 && self <= 20
                  onCordon:
                    default: Replace
                    description: |-
                      What happens when a node is cordoned, or tainted by an autoscaler that is about to remove it. `Replace`: its members are
                      replaced at once. `Ignore`: they stay until they are evicted, as `kubectl drain` does, and are replaced then, one of each
                      shard at a time. Default: Replace.
                    enum:
                    - Replace
                    - Ignore
                    type: string
                  paused:
                    description: |-
                      With `true` the operator leaves everything as it is: no member is added, replaced or removed, also where somebody drains its
                      node. The members go on by themselves, with failovers, too. Users and passwords still follow. Default: false.
                    type: boolean
                  repairAfterSeconds:
                    default: 60
                    description: 'For how many seconds a lost member may come back by itself, from 1 to 86400. After that it is replaced. Default: 60.'
                    format: int32
                    type: integer
                    x-kubernetes-validations:
                    - message: maintenance.repairAfterSeconds must lie between 1 and 86400
                      rule: self >= 1 && self <= 86400
                  syncBytesPerSecond:
                    description: |-
                      How many bytes a member sends each second, at most, to all members that it fills with data. At least 64Ki. Default: empty,
                      which is no limit. Example: 50Mi. A change holds for members that are created after it.
                    maxLength: 32
                    nullable: false
                    x-kubernetes-int-or-string: true
                    x-kubernetes-validations:
                    - message: maintenance.syncBytesPerSecond must be empty or a quantity of at least 64Ki, for example 50Mi
                      rule: string(self) == '' || (string(self).size() <= 32 && isQuantity(string(self)) && quantity(string(self)).compareTo(quantity('64Ki')) >= 0)
                  window:
                    description: |-
                      When members may be replaced that nobody waits for, as after a change of the specification. Drains and the repair of lost
                      members wait for no window. Default: at any time.
                    nullable: true
                    properties:
                      days:
                        description: 'On which days it opens. Default: on every day. Example: `[Sat, Sun]`.'
                        items:
                          enum:
                          - Mon
                          - Tue
                          - Wed
                          - Thu
                          - Fri
                          - Sat
                          - Sun
                          type: string
                        type: array
                      from:
                        description: 'When it opens, in hours and minutes. Example: "02:00".'
                        maxLength: 16
                        type: string
                        x-kubernetes-validations:
                        - message: maintenance.window.from must be a time from 00:00 to 23:59, for example "02:00"
                          rule: self.matches('^([01][0-9]|2[0-3]):[0-5][0-9]$')
                      hours:
                        description: For how many hours it stays open, from 1 to 24. A replacement that has begun is brought to its end.
                        format: int32
                        type: integer
                        x-kubernetes-validations:
                        - message: maintenance.window.hours must lie between 1 and 24
                          rule: self >= 1 && self <= 24
                      timeZone:
                        default: UTC
                        description: 'The time zone of `from`, by its name in the IANA''s database. Default: UTC. Example: Europe/Berlin.'
                        type: string
                    required:
                    - from
                    - hours
                    type: object
                type: object
              memcached:
                description: |-
                  Whether members speak memcached's protocol, too, on the same keys: port 11211 of the cluster's Service. Buckets have it in any case.
                  Default: false. A change replaces every member, one after the other.
                type: boolean
              memory:
                default:
                  max: 1Gi
                  policy: allkeys-lru
                description: How much data each member holds, and what happens when it is full. A change replaces every member, one after the other.
                properties:
                  clients:
                    description: |-
                      How much memory the clients of a member may take together: for requests, replies that they have not read, queued
                      transactions and running scripts. One client may take half of it, so it bounds values, replies and pipelines. It is a
                      part of the container's memory limit, beside `max`. At least 64Mi. Default: an eighth of `max`, at least 128Mi.
                    maxLength: 32
                    nullable: false
                    x-kubernetes-int-or-string: true
                    x-kubernetes-validations:
                    - message: memory.clients must be a quantity of at least 64Mi, for example 256Mi
                      rule: string(self) == '' || (string(self).size() <= 32 && isQuantity(string(self)) && quantity(string(self)).compareTo(quantity('64Mi')) >= 0)
                  max:
                    default: 1Gi
                    description: |-
                      How much memory keys and values may take in each member, at least 16Mi. The cache holds `shards` times as much. The memory
                      limit of a member's container is higher, since it has room for buffers, too. Default: 1Gi. If you lower it, keys that
                      have no room are evicted; so one change may halve it at most.
                    maxLength: 32
                    nullable: false
                    x-kubernetes-int-or-string: true
                    x-kubernetes-validations:
                    - message: memory.max must be a quantity of at least 16Mi, in units such as Mi or Gi, for example 1Gi
                      rule: string(self).size() <= 32 && isQuantity(string(self)) && quantity(string(self)).compareTo(quantity('16Mi')) >= 0
                  policy:
                    default: allkeys-lru
                    description: 'Which keys are evicted when the memory is full. Default: allkeys-lru.'
                    enum:
                    - noeviction
                    - allkeys-lru
                    - allkeys-lfu
                    - allkeys-s3fifo
                    - allkeys-random
                    - volatile-lru
                    - volatile-lfu
                    - volatile-random
                    - volatile-ttl
                    type: string
                type: object
              placement:
                default:
                  spread: topology.kubernetes.io/zone
                description: On which nodes members may run. A change replaces every member, one after the other.
                properties:
                  nodeAffinity:
                    description: 'Members run on nodes that this selects, by the rules that a pod''s `affinity.nodeAffinity` has. Default: none.'
                    nullable: true
                    properties:
                      preferredDuringSchedulingIgnoredDuringExecution:
                        description: The scheduler will prefer to schedule pods to nodes that satisfy the affinity expressions specified by this field, but it may choose a node that violates one or more of the expressions. The node that is most preferred is the one with the greatest sum of weights, i.e. for each node that meets all of the scheduling requirements (resource request, requiredDuringScheduling affinity expressions, etc.), compute a sum by iterating through the elements of this field and adding "weight" to the sum if the node matches the corresponding matchExpressions; the node(s) with the highest sum are the most preferred.
                        items:
                          description: An empty preferred scheduling term matches all objects with implicit weight 0 (i.e. it's a no-op). A null preferred scheduling term matches no objects (i.e. is also a no-op).
                          properties:
                            preference:
                              description: A node selector term, associated with the corresponding weight.
                              properties:
                                matchExpressions:
                                  description: A list of node selector requirements by node's labels.
                                  items:
                                    description: A node selector requirement is a selector that contains values, a key, and an operator that relates the key and values.
                                    properties:
                                      key:
                                        description: The label key that the selector applies to.
                                        type: string
                                      operator:
                                        description: Represents a key's relationship to a set of values. Valid operators are In, NotIn, Exists, DoesNotExist. Gt, and Lt.
                                        type: string
                                      values:
                                        description: An array of string values. If the operator is In or NotIn, the values array must be non-empty. If the operator is Exists or DoesNotExist, the values array must be empty. If the operator is Gt or Lt, the values array must have a single element, which will be interpreted as an integer. This array is replaced during a strategic merge patch.
                                        items:
                                          type: string
                                        type: array
                                    required:
                                    - key
                                    - operator
                                    type: object
                                  type: array
                                matchFields:
                                  description: A list of node selector requirements by node's fields.
                                  items:
                                    description: A node selector requirement is a selector that contains values, a key, and an operator that relates the key and values.
                                    properties:
                                      key:
                                        description: The label key that the selector applies to.
                                        type: string
                                      operator:
                                        description: Represents a key's relationship to a set of values. Valid operators are In, NotIn, Exists, DoesNotExist. Gt, and Lt.
                                        type: string
                                      values:
                                        description: An array of string values. If the operator is In or NotIn, the values array must be non-empty. If the operator is Exists or DoesNotExist, the values array must be empty. If the operator is Gt or Lt, the values array must have a single element, which will be interpreted as an integer. This array is replaced during a strategic merge patch.
                                        items:
                                          type: string
                                        type: array
                                    required:
                                    - key
                                    - operator
                                    type: object
                                  type: array
                              type: object
                            weight:
                              description: Weight associated with matching the corresponding nodeSelectorTerm, in the range 1-100.
                              format: int32
                              type: integer
                          required:
                          - preference
                          - weight
                          type: object
                        type: array
                      requiredDuringSchedulingIgnoredDuringExecution:
                        description: If the affinity requirements specified by this field are not met at scheduling time, the pod will not be scheduled onto the node. If the affinity requirements specified by this field cease to be met at some point during pod execution (e.g. due to an update), the system may or may not try to eventually evict the pod from its node.
                        properties:
                          nodeSelectorTerms:
                            description: Required. A list of node selector terms. The terms are ORed.
                            items:
                              description: A null or empty node selector term matches no objects. The requirements of them are ANDed. The TopologySelectorTerm type implements a subset of the NodeSelectorTerm.
                              properties:
                                matchExpressions:
                                  description: A list of node selector requirements by node's labels.
                                  items:
                                    description: A node selector requirement is a selector that contains values, a key, and an operator that relates the key and values.
                                    properties:
                                      key:
                                        description: The label key that the selector applies to.
                                        type: string
                                      operator:
                                        description: Represents a key's relationship to a set of values. Valid operators are In, NotIn, Exists, DoesNotExist. Gt, and Lt.
                                        type: string
                                      values:
                                        description: An array of string values. If the operator is In or NotIn, the values array must be non-empty. If the operator is Exists or DoesNotExist, the values array must be empty. If the operator is Gt or Lt, the values array must have a single element, which will be interpreted as an integer. This array is replaced during a strategic merge patch.
                                        items:
                                          type: string
                                        type: array
                                    required:
                                    - key
                                    - operator
                                    type: object
                                  type: array
                                matchFields:
                                  description: A list of node selector requirements by node's fields.
                                  items:
                                    description: A node selector requirement is a selector that contains values, a key, and an operator that relates the key and values.
                                    properties:
                                      key:
                                        description: The label key that the selector applies to.
                                        type: string
                                      operator:
                                        description: Represents a key's relationship to a set of values. Valid operators are In, NotIn, Exists, DoesNotExist. Gt, and Lt.
                                        type: string
                                      values:
                                        description: An array of string values. If the operator is In or NotIn, the values array must be non-empty. If the operator is Exists or DoesNotExist, the values array must be empty. If the operator is Gt or Lt, the values array must have a single element, which will be interpreted as an integer. This array is replaced during a strategic merge patch.
                                        items:
                                          type: string
                                        type: array
                                    required:
                                    - key
                                    - operator
                                    type: object
                                  type: array
                              type: object
                            type: array
                        required:
                        - nodeSelectorTerms
                        type: object
                    type: object
                  nodeSelector:
                    additionalProperties:
                      type: string
                    description: 'Members run on nodes with these labels only. Default: none. Example: `{pool: cache}`.'
                    type: object
                  spread:
                    default: topology.kubernetes.io/zone
                    description: |-
                      A node label. The copies of a shard run on nodes with different values of it where that is possible. Default:
                      topology.kubernetes.io/zone.
                    type: string
                    x-kubernetes-validations:
                    - message: placement.spread must be a node label, for example topology.kubernetes.io/zone
                      rule: self.size() >= 1 && self.size() <= 253
                  tolerations:
                    description: 'Members may run on nodes with these taints. Default: none. Example: `[{key: pool, value: cache, effect: NoSchedule}]`.'
                    items:
                      description: The pod this Toleration is attached to tolerates any taint that matches the triple <key,value,effect> using the matching operator <operator>.
                      properties:
                        effect:
                          description: Effect indicates the taint effect to match. Empty means match all taint effects. When specified, allowed values are NoSchedule, PreferNoSchedule and NoExecute.
                          type: string
                        key:
                          description: Key is the taint key that the toleration applies to. Empty means match all taint keys. If the key is empty, operator must be Exists; this combination means to match all values and all keys.
                          type: string
                        operator:
                          description: Operator represents a key's relationship to the value. Valid operators are Exists, Equal, Lt, and Gt. Defaults to Equal. Exists is equivalent to wildcard for value, so that a pod can tolerate all taints of a particular category. Lt and Gt perform numeric comparisons (requires feature gate TaintTolerationComparisonOperators).
                          type: string
                        tolerationSeconds:
                          description: TolerationSeconds represents the period of time the toleration (which must be of effect NoExecute, otherwise this field is ignored) tolerates the taint. By default, it is not set, which means tolerate the taint forever (do not evict). Zero and negative values will be treated as 0 (evict immediately) by the system.
                          format: int64
                          type: integer
                        value:
                          description: Value is the taint value the toleration matches to. If the operator is Exists, the value should be empty, otherwise just a regular string.
                          type: string
                      type: object
                    type: array
                type: object
              pod:
                description: |-
                  What is added to members' pods: labels that a policy demands, for example. A change replaces every member, one after the
                  other.
                properties:
                  annotations:
                    additionalProperties:
                      type: string
                    description: 'Further annotations of members'' pods. Default: none. Example: `{sidecar.istio.io/inject: "false"}`.'
                    type: object
                  labels:
                    additionalProperties:
                      maxLength: 63
                      pattern: ^(([A-Za-z0-9][-A-Za-z0-9_.]*)?[A-Za-z0-9])?$
                      type: string
                    description: |-
                      Further labels of members' pods and of their StatefulSets, for policies and for whoever sorts costs. Default: none. Example:
                      `{team: payments}`.
                    maxProperties: 64
                    type: object
                    x-kubernetes-validations:
                    - message: 'pod.labels may not begin with ringmaster.dev/ or app.kubernetes.io/: these select the members'
                      rule: self.all(label, !label.startsWith('ringmaster.dev/') && !label.startsWith('app.kubernetes.io/'))
                  priorityClassName:
                    description: |-
                      The PriorityClass of members' pods. Where nodes are short of room, pods with a lower priority make room for them. Default:
                      that of the cluster.
                    type: string
                  serviceAccountName:
                    description: |-
                      The ServiceAccount of members' pods, for policies and for the credentials of a registry. Members use none: its token is not
                      mounted. Default: the namespace's `default`.
                    type: string
                type: object
              resources:
                default: {}
                description: |-
                  How much processor time each member requests and may use. Its memory follows from `memory.max`. Default: a request of
                  100m and no limit; busy members need more. A change replaces every member, one after the other.
                properties:
                  limits:
                    description: 'The most that each member may use. Default: no limit.'
                    properties:
                      cpu:
                        description: 'In processors, or in thousandths with the suffix `m`: `500m` and `0.5` are half a processor.'
                        maxLength: 32
                        minimum: 0.0
                        pattern: ^([0-9]+(\.[0-9]*)?|\.[0-9]+)?([munk]|[eE][-+]?[0-9]+)?$
                        x-kubernetes-preserve-unknown-fields: true
                    type: object
                  requests:
                    description: 'What the scheduler keeps free for each member. Default: 100m, or the limit if there is one.'
                    properties:
                      cpu:
                        description: 'In processors, or in thousandths with the suffix `m`: `500m` and `0.5` are half a processor.'
                        maxLength: 32
                        minimum: 0.0
                        pattern: ^([0-9]+(\.[0-9]*)?|\.[0-9]+)?([munk]|[eE][-+]?[0-9]+)?$
                        x-kubernetes-preserve-unknown-fields: true
                    type: object
                type: object
              restoreFrom:
                description: |-
                  The backup with whose data the cluster begins, whatever number of shards that had. Clients get `LOADING` until all of it is there. It can
                  be given only when the cluster is created, and means nothing afterwards, not even after a loss. Default: none.
                nullable: true
                properties:
                  buckets:
                    additionalProperties:
                      type: string
                    description: |-
                      For a CacheBucket in the backup, the CacheBucket of this cluster that gets its keys; `""` leaves them out. Default: the one of the same
                      name, for which the restore waits. Example: `{shop: shop-copy, blog: ""}`.
                    type: object
                  secretName:
                    description: The Secret with the credentials, as for `backup.secretName`, which is the default.
                    maxLength: 253
                    type: string
                  url:
                    description: 'The `status.url` of a CacheBackup. Example: `s3://bucket/path/sessions/20261222-0300`.'
                    maxLength: 1024
                    type: string
                    x-kubernetes-validations:
                    - message: restoreFrom.url must be like s3://bucket/path/sessions/20261222-0300
                      rule: self.matches('^s3://[a-zA-Z0-9][-a-zA-Z0-9._]*(/[-a-zA-Z0-9._=]+)*/?$')
                required:
                - url
                type: object
              shards:
                description: |-
                  Into how many parts the keys are split, from 1 to 200. The cache holds `shards` times `memory.max`. A change moves keys between
                  members while clients use them, and can be taken back at any time; `kubectl scale` and autoscalers make it, too. With fewer shards,
                  keys that have no room are evicted; with `memory.policy: noeviction` the change waits until there is room. Example: 3.
                format: int32
                type: integer
                x-kubernetes-validations:
                - message: shards must lie between 1 and 200, for example 3
                  rule: self >= 1 && self <= 200
              storage:
                default:
                  type: Memory
                description: 'Where members keep their data: in memory alone, which is the default, or on a disk as well. Example: `{type: Volume, size: 40Gi}`.'
                properties:
                  className:
                    description: 'The StorageClass of the volumes. Default: that of the Kubernetes cluster. A change replaces every member, one after the other.'
                    maxLength: 253
                    pattern: ^[a-z0-9]([-a-z0-9.]*[a-z0-9])?$
                    type: string
                  logVolume:
                    description: |-
                      A second volume of each member, for the log of writes: then snapshots do not hold it up. Default: none. Adding or removing it replaces
                      every member, one after the other. Example: `{size: 8Gi}`.
                    nullable: true
                    properties:
                      className:
                        description: 'Its StorageClass. Default: `storage.className`.'
                        maxLength: 253
                        pattern: ^[a-z0-9]([-a-z0-9.]*[a-z0-9])?$
                        type: string
                      size:
                        description: 'How large it is. Default: `memory.max`, `tier.size` and 2Gi. It grows as `storage.size` does.'
                        maxLength: 32
                        nullable: false
                        x-kubernetes-int-or-string: true
                        x-kubernetes-validations:
                        - message: storage.logVolume.size must be a quantity of at least 64Mi, for example 8Gi
                          rule: string(self).size() <= 32 && isQuantity(string(self)) && quantity(string(self)).compareTo(quantity('64Mi')) >= 0
                    type: object
                  onDelete:
                    description: |-
                      What becomes of the volumes when the CacheCluster is deleted: `Retain` or `Delete`. The volume of a member that was replaced is deleted
                      in either case. Default: Retain. A change replaces no member.
                    enum:
                    - Retain
                    - Delete
                    - null
                    nullable: true
                    type: string
                  size:
                    description: |-
                      How large the volume of each member is, at least `memory.max`. Default: three times `memory.max` and 2Gi, for two snapshots and the
                      log; with `tier`, four and a half times its size more. Volumes grow in place where their class allows it. Otherwise, and for a smaller size, members are replaced one after the other.
                      With `Ephemeral` it is the `ephemeral-storage` that each pod requests, and the default is to request none.
                    maxLength: 32
                    nullable: false
                    x-kubernetes-int-or-string: true
                    x-kubernetes-validations:
                    - message: storage.size must be a quantity of at least 64Mi, for example 40Gi
                      rule: string(self).size() <= 32 && isQuantity(string(self)) && quantity(string(self)).compareTo(quantity('64Mi')) >= 0
                  sync:
                    description: |-
                      When a write is answered. `everySecond`: once the copies hold it in memory. If all of them lose power, up to two seconds of writes are
                      lost, deletions too. `always`: once it is on the disks of the copies. Default: everySecond. A change replaces every member, one after
                      the other.
                    enum:
                    - everySecond
                    - always
                    - null
                    nullable: true
                    type: string
                  tier:
                    description: |-
                      Lets a shard hold more data than memory: the values that are used least lie on the disk alone, and are read when they are asked for. All
                      keys stay in memory. Default: none. A change replaces every member, one after the other. Example: `{size: 40Gi}`.
                    nullable: true
                    properties:
                      size:
                        description: |-
                          How much data each shard holds beyond `memory.max`. Keys are evicted, or writes refused, once both are full. A `storage.size` has to be at
                          least `memory.max` and three times this. A full tier needs the default size or, with `logVolume`, 2.25 times `memory.max`, 3.5 times this and 512Mi.
                        maxLength: 32
                        nullable: false
                        x-kubernetes-int-or-string: true
                        x-kubernetes-validations:
                        - message: storage.tier.size must be a quantity of at least 64Mi, for example 40Gi
                          rule: string(self).size() <= 32 && isQuantity(string(self)) && quantity(string(self)).compareTo(quantity('64Mi')) >= 0
                    required:
                    - size
                    type: object
                  type:
                    default: Memory
                    description: |-
                      `Memory`: data are in the member's memory alone, and are gone when it ends. `Ephemeral`: they are also written to an emptyDir, and
                      outlive the process but not its pod. `Volume`: they are also written to a PersistentVolumeClaim of each member, and outlive its pod.
                      Default: Memory. A change replaces every member, one after the other.
                    enum:
                    - Memory
                    - Ephemeral
                    - Volume
                    type: string
                type: object
                x-kubernetes-validations:
                - message: 'storage.size and storage.sync need storage.type: Volume or Ephemeral. With Memory, the default, nothing is written to a disk'
                  rule: self.type != 'Memory' || !(has(self.size) || has(self.sync))
                - message: 'storage.tier needs storage.type: Volume or Ephemeral'
                  rule: self.type != 'Memory' || !has(self.tier)
                - message: 'storage.className, storage.logVolume and storage.onDelete need storage.type: Volume'
                  rule: self.type == 'Volume' || !(has(self.className) || has(self.logVolume) || has(self.onDelete))
              threads:
                default: 0
                description: |-
                  How many threads of each member serve clients, at most 64. Default: 0, which stands for the default of the image, 1. A
                  change replaces every member, one after the other.
                format: int32
                type: integer
                x-kubernetes-validations:
                - message: threads must lie between 0 (the default) and 64
                  rule: self >= 0 && self <= 64
              tls:
                description: |-
                  TLS for clients. Default: none. To bring it to clients that are connected, add it with `mode: Optional`, move them to `rediss://`, and
                  leave `mode` out; the way back is the reverse. Adding or removing it replaces every member, one after the other. Example:
                  `{secretName: sessions-tls}`.
                nullable: true
                properties:
                  mode:
                    default: Required
                    description: |-
                      `Required`: clients without TLS are turned away, but for those that are connected. `Optional`: clients may come with TLS and
                      without. Default: Required. A change replaces no member.
                    enum:
                    - Optional
                    - Required
                    type: string
                  secretName:
                    description: |-
                      The Secret of this namespace with `tls.crt` and `tls.key`, as cert-manager writes it. Members take a renewed certificate without a
                      restart. It has to name `*.NAME-members.NAMESPACE.svc` and, for the first connection, the Service by which clients know the
                      cache. Another Secret replaces every member, one after the other.
                    type: string
                    x-kubernetes-validations:
                    - message: tls.secretName must name a Secret of this namespace with tls.crt and tls.key
                      rule: self.size() >= 1 && self.size() <= 253
                required:
                - secretName
                type: object
            required:
            - copies
            - shards
            type: object
            x-kubernetes-validations:
            - message: 'consistency.minInSync must not be above copies: no write would ever be accepted'
              rule: '!has(self.consistency) || !has(self.consistency.minInSync) || self.consistency.minInSync <= self.copies'
            - message: storage.size must be at least memory.max. Three times as much and 2Gi hold two snapshots and the log, and are the default
              rule: '!has(self.storage) || !has(self.storage.size) || !has(self.memory) || !isQuantity(string(self.storage.size)) || !isQuantity(string(self.memory.max)) || quantity(string(self.storage.size)).compareTo(quantity(string(self.memory.max))) >= 0'
            - message: 'storage.sync: always needs consistency.acks: inSync, because with primary a write is answered before the copies have it'
              rule: '!has(self.storage) || !has(self.storage.sync) || self.storage.sync != ''always'' || !has(self.consistency) || !has(self.consistency.acks) || self.consistency.acks == ''inSync'''
            - message: 'clusterMode: false needs shards: 1, because clients that do not speak the cluster protocol see one shard'
              rule: '!has(self.clusterMode) || self.clusterMode || self.shards == 1'
            - message: 'with auth.users, the user default has to be decided, who is everybody that gives no name: give auth.passwordSecret, or list default (to keep everybody else out, with rules: off)'
              rule: '!has(self.auth) || !has(self.auth.users) || self.auth.users.size() == 0 || has(self.auth.passwordSecret) != self.auth.users.exists(user, user.name == ''default'')'
            - message: 'tls comes and goes only with mode: Optional, because connected clients would fail: use Optional until all have moved'
              rule: 'has(self.tls) == has(oldSelf.tls) || (has(self.tls) ? self.tls.mode : oldSelf.tls.mode) == ''Optional'''
            - message: 'restoreFrom can be given only when a cluster is created: make a second CacheCluster and move over'
              rule: '!has(self.restoreFrom) || has(oldSelf.restoreFrom)'
          status:
            description: What the operator last found out about the cache.
            nullable: true
            properties:
              canary:
                description: The first member of another image while it is tried, and after it was aborted.
                nullable: true
                properties:
                  counters:
                    description: Counters of members, which the operator reads again. Their form may change.
                    type: string
                  doubts:
                    default: 0
                    description: How often it has done worse than the primary before it.
                    format: int64
                    minimum: 0.0
                    type: integer
                  dropouts:
                    default: 0
                    description: How often it has dropped out of the in-sync set or lost its shard.
                    format: int64
                    minimum: 0.0
                    type: integer
                  image:
                    default: ''
                    description: The image that it tries.
                    type: string
                  member:
                    default: ''
                    description: The name of its StatefulSet.
                    type: string
                  message:
                    description: The same in a sentence, with figures; or what a canary that passed was compared by.
                    type: string
                  phase:
                    default: Starting
                    description: How far it has come.
                    enum:
                    - Starting
                    - Following
                    - Serving
                    - Passed
                    - Aborted
                    type: string
                  reason:
                    description: 'What was last wrong with it: `DoesNotStart`, `Ended`, `OutOfSync`, `Failing` or `Slow`.'
                    type: string
                  seconds:
                    default: 0
                    description: '`maintenance.canarySeconds` as it was for this canary.'
                    format: int64
                    minimum: 0.0
                    type: integer
                  since:
                    description: From when the time of this phase counts.
                    format: date-time
                    nullable: true
                    type: string
                  template:
                    default: ''
                    description: A hash of the specification that it was made from.
                    type: string
                type: object
              conditions:
                default: []
                description: |-
                  `Ready`: every shard is served. `Progressing`: the operator is changing something; where it cannot go on, the status is
                  False and the message says why. `Redundant`: every shard has all of its copies in sync. `Degraded`: something is wrong.
                  `DataLost`: a shard has lost acknowledged writes at some time. `Persistent`, with `storage` only: every copy in sync writes to its disk.
                  `Restored`, with `restoreFrom` only: the restore has ended.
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
              copies:
                default:
                  fewest: 0
                  summary: ''
                  wanted: 0
                description: How many copies the shards have.
                properties:
                  fewest:
                    default: 0
                    description: How many copies are in sync of the shard that has the fewest.
                    format: int32
                    type: integer
                  summary:
                    default: ''
                    description: '`fewest` and `wanted` in one text, for example `2/2`.'
                    type: string
                  wanted:
                    default: 0
                    description: How many copies the specification wants of each shard.
                    format: int32
                    type: integer
                type: object
              featureLevel:
                description: The feature level that the ring has reached in this generation. Members can only go back to an image that supports it.
                format: int64
                nullable: true
                type: integer
              image:
                default: ''
                description: The image from which members are created, once its canary has passed.
                type: string
              members:
                default: []
                description: Every member, also those that are about to come or to go.
                items:
                  description: One member.
                  properties:
                    absentSince:
                      description: Since when it has been out of sync and out of reach.
                      format: date-time
                      nullable: true
                      type: string
                    failedTemplate:
                      description: A hash of the specification from which its last replacement did not start. The next replacement is created from another one.
                      type: string
                    lag:
                      description: How many writes it is behind its primary, rounded up to a power of two. 0 while it is in sync.
                      format: int64
                      type: integer
                    misplaced:
                      description: What is wrong with its place, for example that another copy of its shard runs on the same node.
                      type: string
                    name:
                      description: The name of its StatefulSet. Its pod has the same name with `-0` at the end.
                      type: string
                    node:
                      description: The node on which its pod runs.
                      type: string
                    placementTried:
                      description: When the operator last looked for a better place and found none. It looks again after ten minutes.
                      format: date-time
                      nullable: true
                      type: string
                    received:
                      description: |-
                        How much it has received while it is not in sync: a number that grows with each write and each MiB. For a witness, the
                        version of the ring that it knows. -1: it answers, and knows no ring. -2: it reads its disk, or writes all its data there.
                      format: int64
                      nullable: true
                      type: integer
                    resizingSince:
                      description: |-
                        Since when it is to get more memory or larger volumes while it runs. If it has not after 30 seconds, the member is replaced; a volume
                        that has begun to grow gets ten minutes.
                      format: date-time
                      nullable: true
                      type: string
                    role:
                      description: What it is there for.
                      enum:
                      - Primary
                      - Copy
                      - Spare
                      - Witness
                      - Retired
                      - Founder
                      type: string
                    shard:
                      description: The shard of which it holds a copy. Absent for a witness, which votes and holds no data.
                      format: int32
                      nullable: true
                      type: integer
                    silentSince:
                      description: Since when it has not answered the operator, although its pod runs.
                      format: date-time
                      nullable: true
                      type: string
                    spareLostOn:
                      description: The node on which its last replacement was lost or did not start. The next replacement prefers other nodes.
                      type: string
                    stalledSince:
                      description: Since when `received` has not grown, although it should.
                      format: date-time
                      nullable: true
                      type: string
                    state:
                      description: How it is.
                      enum:
                      - InSync
                      - Starting
                      - Syncing
                      - Leaving
                      - Absent
                      - Lingering
                      type: string
                    zone:
                      description: The zone of its node.
                      type: string
                  required:
                  - lag
                  - name
                  - role
                  - state
                  type: object
                type: array
              memory:
                description: The largest `memory.max` of the members that are in sync. The specification can always go back to it.
                maxLength: 32
                type: string
              message:
                description: The message of the same condition.
                type: string
              moves:
                description: The slots that move from one shard to another, because `shards` was changed.
                items:
                  description: Slots on their way from one shard to another. The old shard serves them until the new one has everything.
                  properties:
                    from:
                      description: The shard that has them.
                      format: int32
                      type: integer
                    percent:
                      description: How much of their data has arrived, in steps of ten percent.
                      format: int32
                      type: integer
                    secondsLeft:
                      description: For how many seconds the data will go on arriving at the present rate, rounded up to a power of two.
                      format: int64
                      nullable: true
                      type: integer
                    slots:
                      description: The first and the last hash slot, for example `0-5460`.
                      type: string
                    to:
                      description: The shard that gets them.
                      format: int32
                      type: integer
                  required:
                  - from
                  - percent
                  - slots
                  - to
                  type: object
                type: array
              observedGeneration:
                default: 0
                description: The `metadata.generation` of the specification that this status is about.
                format: int64
                type: integer
              replacing:
                default: []
                description: The replacements that are under way or due.
                items:
                  description: One replacement of a member.
                  properties:
                    member:
                      description: The member that is to go.
                      type: string
                    reason:
                      description: 'Why the member is replaced: `NodeCordoned`, `Terminating`, `Outdated`, `Lost` or `Misplaced`.'
                      type: string
                    spare:
                      description: The member that is to take its place. Absent until it is created.
                      type: string
                    waitingFor:
                      description: What has to happen next.
                      type: string
                  required:
                  - member
                  - reason
                  - waitingFor
                  type: object
                type: array
              ringEpoch:
                description: |-
                  The newest version of the ring that was seen in this generation. After the loss of a majority it tells whether the members that
                  are left missed a change.
                format: int64
                nullable: true
                type: integer
              ringGeneration:
                default: 0
                description: How many times the cache was started empty as a whole. Above 1, all data were lost at some time.
                format: int64
                minimum: 0.0
                type: integer
              shards:
                default:
                  serving: 0
                  summary: ''
                  wanted: 0
                description: How many shards there are.
                properties:
                  selector:
                    description: Selects one pod of each shard, its primary. Autoscalers measure these.
                    type: string
                  serving:
                    default: 0
                    description: How many shards are served.
                    format: int32
                    type: integer
                  summary:
                    default: ''
                    description: '`serving` and `wanted` in one text, for example `3/3`.'
                    type: string
                  wanted:
                    default: 0
                    description: How many shards the specification wants.
                    format: int32
                    type: integer
                type: object
              stalls:
                description: The moves that stand still because the shard that gets the slots is full, and those that were given up for that.
                items:
                  description: |-
                    A move of slots that found the shard full which was to get them. Once it is given up, it begins again only with room for `neededBytes`, or
                    after a change of the specification.
                  properties:
                    arrivedBytes:
                      description: How much had arrived by then.
                      format: int64
                      type: integer
                    from:
                      description: The shard that has the slots.
                      format: int32
                      type: integer
                    givenUp:
                      description: Whether the move was given up.
                      type: boolean
                    lastSlot:
                      description: The last hash slot of the move.
                      format: int32
                      type: integer
                    neededBytes:
                      description: How much room the slots are taken to need.
                      format: int64
                      type: integer
                    since:
                      description: Since when nothing has arrived.
                      format: date-time
                      type: string
                    sourceBytes:
                      description: How much the shard that has the slots held then. What it has freed since is taken off `neededBytes`.
                      format: int64
                      type: integer
                    to:
                      description: The shard that is full.
                      format: int32
                      type: integer
                  required:
                  - arrivedBytes
                  - from
                  - givenUp
                  - lastSlot
                  - neededBytes
                  - since
                  - sourceBytes
                  - to
                  type: object
                type: array
              state:
                description: The reason of the condition that matters most at present, in one word.
                type: string
            type: object
        required:
        - spec
        title: CacheCluster
        type: object
        x-kubernetes-validations:
        - message: 'metadata.name must be at most 40 lower-case letters, digits and ''-'', begin with a letter and not end with ''-'': Services and pods are named after it'
          rule: self.metadata.name.size() <= 40 && self.metadata.name.matches('^[a-z]([-a-z0-9]*[a-z0-9])?$')
        - message: 'memory.max may be halved at most by one change: keys that have no room would be evicted at once. Go down in steps'
          rule: '!has(self.spec.memory) || !has(oldSelf.spec.memory) || !isQuantity(string(self.spec.memory.max)) || !isQuantity(string(oldSelf.spec.memory.max)) || quantity(string(self.spec.memory.max)).add(quantity(string(self.spec.memory.max))).compareTo(quantity(string(oldSelf.spec.memory.max))) >= 0 || has(self.status) && has(self.status.memory) && isQuantity(self.status.memory) && quantity(string(self.spec.memory.max)).compareTo(quantity(self.status.memory)) >= 0'
        - message: shards times copies must be at most 400
          rule: self.spec.shards * self.spec.copies <= 400
    served: true
    storage: true
    subresources:
      scale:
        labelSelectorPath: .status.shards.selector
        specReplicasPath: .spec.shards
        statusReplicasPath: .status.shards.serving
      status: {}
