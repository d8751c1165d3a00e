apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: cacheclusters.cache.ringmaster.dev
spec:
  conversion:
    strategy: None
  group: cache.ringmaster.dev
  names:
    categories:
    - all
    kind: CacheCluster
    listKind: CacheClusterList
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
            description: The desired state of the cache cluster. Only `shards` and `copies` are required.
            properties:
              addresses:
                description: |-
                  Which addresses members advertise to Redis Cluster clients. `Services`: stable addresses. Each shard has several
                  Services that each point to a current member and survive its replacement; clients must be able to reach Services.
                  `Pods`: the addresses of the pods, which change when members are replaced. Default: `Services`, but a cluster that
                  was created without these Services keeps `Pods`. Changes apply without replacing members.
                enum:
                - Pods
                - Services
                nullable: true
                type: string
              adoptVolumesOf:
                description: |-
                  Starts the cluster from the retained volumes of a deleted CacheCluster with the same name. The value is in the
                  PVCs' label `ringmaster.dev/ring` or, without that, in `ringmaster.dev/cluster`. It can be set only when the
                  cluster is created, and cannot be removed. Default: none. Example: `6f1e5a4c-95d2-4c8e-b1a7-3e0f52d9c614`.
                maxLength: 36
                pattern: ^[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}$
                type: string
              auth:
                default: {}
                description: 'Client authentication: passwords and ACL users. Default: a generated password.'
                properties:
                  generatePassword:
                    description: |-
                      Requires a random password for the `default` user. The operator creates the Secret `NAME-password` if it does
                      not exist, and never changes it. Applications read the password from the Secret `NAME-connection`. It cannot be
                      `true` together with `passwordSecret`. Default: `true`, unless `passwordSecret` or `users` defines `default`.
                      `false` alone admits any client without a password. A running cluster without a password gets one only if you set
                      `true`. Changing it starts a rolling update.
                    nullable: true
                    type: boolean
                  passwordSecret:
                    description: |-
                      The Secret with the password of the `default` user, which clients without a username log in as. Default: a
                      generated password. The Secret may hold several passwords, one per line, and all are accepted. To rotate the
                      password without downtime, add the new one as another line, wait two minutes, update the clients, and remove the
                      old line. Referencing a different Secret or key starts a rolling update.
                    nullable: true
                    properties:
                      key:
                        default: password
                        description: 'The key in the Secret. Default: `password`.'
                        type: string
                        x-kubernetes-validations:
                        - message: passwordSecret.key must name a key of that Secret, for example password
                          rule: self.size() >= 1 && self.size() <= 253
                      name:
                        description: The name of a Secret in this namespace.
                        maxLength: 253
                        type: string
                        x-kubernetes-validations:
                        - message: passwordSecret.name must name a Secret in this namespace
                          rule: self.size() >= 1
                        - message: 'passwordSecret.name must be the name of a Kubernetes object: lowercase letters, digits, ''-'' and ''.'''
                          optionalOldSelf: true
                          rule: oldSelf.hasValue() && oldSelf.value() == self || self.matches('^([a-z0-9]([-a-z0-9.]*[a-z0-9])?)?$')
                    required:
                    - name
                    type: object
                  users:
                    description: |-
                      Additional ACL users, at most 64. Clients cannot modify them. If you list any, the `default` user needs a
                      password, which is generated by default, or an entry here. Default: none. Example: `[{name: shop, rules:
                      "~shop:* +@all -@dangerous", passwordSecret: {name: shop-cache}}]`. Changes apply without replacing members.
                    items:
                      description: An ACL user.
                      properties:
                        name:
                          description: 'The username that clients log in with. Example: `shop`.'
                          maxLength: 128
                          type: string
                          x-kubernetes-validations:
                          - message: auth.users[].name must be printable ASCII without spaces, for example shop
                            rule: self.matches('^[!-~]+$')
                        passwordSecret:
                          description: |-
                            The Secret with the user's passwords, one per line. All are accepted, and changes take effect within a minute.
                            Default: none, which requires `nopass`, `off` or `resetpass` (only a client certificate logs in) in `rules`.
                          nullable: true
                          properties:
                            key:
                              default: password
                              description: 'The key in the Secret. Default: `password`.'
                              type: string
                              x-kubernetes-validations:
                              - message: passwordSecret.key must name a key of that Secret, for example password
                                rule: self.size() >= 1 && self.size() <= 253
                            name:
                              description: The name of a Secret in this namespace.
                              maxLength: 253
                              type: string
                              x-kubernetes-validations:
                              - message: passwordSecret.name must name a Secret in this namespace
                                rule: self.size() >= 1
                              - message: 'passwordSecret.name must be the name of a Kubernetes object: lowercase letters, digits, ''-'' and ''.'''
                                optionalOldSelf: true
                                rule: oldSelf.hasValue() && oldSelf.value() == self || self.matches('^([a-z0-9]([-a-z0-9.]*[a-z0-9])?)?$')
                          required:
                          - name
                          type: object
                        rules:
                          description: |-
                            The user's permissions, in the syntax of `ACL SETUSER`. Passwords belong in a Secret and are rejected here.
                            Example: `~shop:* +@all -@dangerous`.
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
                    - message: each entry of auth.users needs passwordSecret, or nopass or off in its rules, or resetpass for a user who logs in by certificate
                      rule: self.all(user, has(user.passwordSecret) || user.rules.matches('(^|[[:space:]])(nopass|off|resetpass)([[:space:]]|$)'))
                    - message: 'auth.users[].rules must not contain passwords: put passwords into a Secret and reference it in passwordSecret'
                      rule: self.all(user, !user.rules.matches('(^|[[:space:](])[<>#!]'))
                type: object
              backup:
                description: |-
                  Where backups are stored, and their schedule. Default: none. Example: `{to: s3://bucket/path, secretName: s3,
                  schedule: "0 3 * * *", keep: 7}`. Changes apply without replacing members.
                nullable: true
                properties:
                  deadlineSeconds:
                    description: |-
                      The timeout of a backup, in seconds from 10 to 86400. A scheduled backup is also stopped when the next one is
                      due. Default: `3600`.
                    format: int32
                    nullable: true
                    type: integer
                    x-kubernetes-validations:
                    - message: backup.deadlineSeconds must be between 10 and 86400
                      rule: self >= 10 && self <= 86400
                  keep:
                    default: 7
                    description: |-
                      The number of scheduled backups to retain, from 1 to 1000. When one completes, this cluster's older scheduled
                      backups are deleted, except the last one before a large drop in keys. Default: `7`.
                    format: int32
                    type: integer
                    x-kubernetes-validations:
                    - message: backup.keep must be between 1 and 1000
                      rule: self >= 1 && self <= 1000
                  schedule:
                    description: |-
                      The backup schedule, as a five-field cron expression in UTC. Default: none, so a backup is taken only when you
                      create a CacheBackup. Example: `0 3 * * *`.
                    maxLength: 256
                    type: string
                  secretName:
                    description: |-
                      A Secret in this namespace with `AWS_ACCESS_KEY_ID` and `AWS_SECRET_ACCESS_KEY`, and optionally `AWS_REGION` and
                      `AWS_ENDPOINT_URL`. Default: none, which requires a `pod.jobServiceAccountName` that is bound to an AWS IAM role.
                    maxLength: 253
                    type: string
                    x-kubernetes-validations:
                    - message: 'secretName must be the name of a Kubernetes object: lowercase letters, digits, ''-'' and ''.'''
                      optionalOldSelf: true
                      rule: oldSelf.hasValue() && oldSelf.value() == self || self.matches('^([a-z0-9]([-a-z0-9.]*[a-z0-9])?)?$')
                  to:
                    description: 'The S3 location. Each backup is stored in a folder `CLUSTER/NAME` under it. Example: `s3://bucket/path`.'
                    maxLength: 512
                    type: string
                    x-kubernetes-validations:
                    - message: backup.to must be an S3 URL such as s3://bucket/path
                      rule: self.matches('^s3://[a-zA-Z0-9][-a-zA-Z0-9._]*(/[-a-zA-Z0-9._=]+)*/?$')
                required:
                - to
                type: object
              clusterMode:
                default: true
                description: |-
                  Whether clients use the Redis Cluster protocol. With `false`, which requires `shards: 1`, clients connect as
                  they would to a single Redis server. Default: `true`. It cannot be changed after the cluster is created.
                type: boolean
                x-kubernetes-validations:
                - message: 'clusterMode cannot be changed, because existing clients would fail in the other mode: create a new CacheCluster and switch clients to it'
                  rule: self == oldSelf
              config:
                additionalProperties:
                  maxLength: 1024
                  x-kubernetes-int-or-string: true
                description: |-
                  Server settings, by their `CONFIG SET` names. Clients cannot change a setting that is listed here. Quote the
                  values `yes` and `no`. Default: none. Example: `{notify-keyspace-events: Ex}`. Changes apply without replacing
                  members.
                maxProperties: 128
                type: object
                x-kubernetes-validations:
                - message: 'config lists a setting that is unknown or cannot be set here: check its spelling, and use memory.max for maxmemory, memory.policy for maxmemory-policy, auth for requirepass, and storage for appendonly and save'
                  messageExpression: 'self.filter(key, !(key.lowerAscii() in ["acllog-max-len","active-defrag-cycle-max","active-defrag-cycle-min","active-defrag-cycle-us","active-defrag-ignore-bytes","active-defrag-max-scan-fields","active-defrag-threshold-lower","active-defrag-threshold-upper","active-expire-effort","activedefrag","activerehashing","aof-load-truncated","aof-rewrite-incremental-fsync","aof-timestamp-enabled","aof-use-rdb-preamble","appendfsync","auto-aof-rewrite-min-size","auto-aof-rewrite-percentage","availability-zone","bucket-script-time-limit","busy-reply-threshold","client-output-buffer-limit","client-query-buffer-limit","cluster-allow-pubsubshard-when-down","cluster-allow-replica-migration","cluster-blacklist-ttl","cluster-link-sendbuf-limit","cluster-manual-failover-timeout","cluster-migration-barrier","cluster-node-timeout","cluster-replica-validity-factor","cluster-slot-migration-log-max-len","cluster-slot-stats-enabled","commandlog-execution-slower-than","commandlog-large-reply-max-len","commandlog-large-request-max-len","commandlog-reply-larger-than","commandlog-request-larger-than","commandlog-slow-execution-max-len","crash-log-enabled","crash-memcheck-enabled","denied-commands","dual-channel-replication-enabled","extended-redis-compatibility","hash-max-listpack-entries","hash-max-listpack-value","hide-user-data-from-log","hll-sparse-max-bytes","hz","ignore-warnings","jemalloc-bg-thread","latency-monitor-threshold","latency-tracking","latency-tracking-info-percentiles","lazyfree-lazy-eviction","lazyfree-lazy-expire","lazyfree-lazy-server-del","lazyfree-lazy-user-del","lazyfree-lazy-user-flush","lfu-decay-time","lfu-log-factor","linearizable-replica-reads","list-compress-depth","list-max-listpack-size","log-format","log-timestamp-format","loglevel","max-new-connections-per-cycle","max-new-tls-connections-per-cycle","maxclients","maxmemory-clients","maxmemory-eviction-tenacity","maxmemory-samples","no-appendfsync-on-rewrite","notify-keyspace-events","oom-score-adj","oom-score-adj-values","prefetch-batch-max-size","proc-title-template","propagation-error-behavior","proto-max-bulk-len","proxy-split-transactions","rdb-del-sync-files","rdb-save-incremental-fsync","rdb-version-check","rdbcompression","repl-backlog-size","repl-backlog-ttl","repl-disable-tcp-nodelay","repl-diskless-load","repl-diskless-sync","repl-diskless-sync-delay","repl-diskless-sync-max-replicas","repl-ping-replica-period","repl-timeout","replica-ignore-disk-write-errors","replica-ignore-maxmemory","replica-lazy-flush","set-max-intset-entries","set-max-listpack-entries","set-max-listpack-value","shutdown-on-sigint","shutdown-on-sigterm","shutdown-timeout","slot-migration-max-failover-repl-bytes","stop-writes-on-bgsave-error","stream-node-max-bytes","stream-node-max-entries","tcp-keepalive","timeout","tracking-table-max-keys","zset-max-listpack-entries","zset-max-listpack-value"]))[0] + ": config lists a setting that is unknown or cannot be set here: check its spelling, and use memory.max for maxmemory, memory.policy for maxmemory-policy, auth for requirepass, and storage for appendonly and save"'
                  optionalOldSelf: true
                  rule: self.all(key, oldSelf.hasValue() && key in oldSelf.value() || key.lowerAscii() in ["acllog-max-len","active-defrag-cycle-max","active-defrag-cycle-min","active-defrag-cycle-us","active-defrag-ignore-bytes","active-defrag-max-scan-fields","active-defrag-threshold-lower","active-defrag-threshold-upper","active-expire-effort","activedefrag","activerehashing","aof-load-truncated","aof-rewrite-incremental-fsync","aof-timestamp-enabled","aof-use-rdb-preamble","appendfsync","auto-aof-rewrite-min-size","auto-aof-rewrite-percentage","availability-zone","bucket-script-time-limit","busy-reply-threshold","client-output-buffer-limit","client-query-buffer-limit","cluster-allow-pubsubshard-when-down","cluster-allow-replica-migration","cluster-blacklist-ttl","cluster-link-sendbuf-limit","cluster-manual-failover-timeout","cluster-migration-barrier","cluster-node-timeout","cluster-replica-validity-factor","cluster-slot-migration-log-max-len","cluster-slot-stats-enabled","commandlog-execution-slower-than","commandlog-large-reply-max-len","commandlog-large-request-max-len","commandlog-reply-larger-than","commandlog-request-larger-than","commandlog-slow-execution-max-len","crash-log-enabled","crash-memcheck-enabled","denied-commands","dual-channel-replication-enabled","extended-redis-compatibility","hash-max-listpack-entries","hash-max-listpack-value","hide-user-data-from-log","hll-sparse-max-bytes","hz","ignore-warnings","jemalloc-bg-thread","latency-monitor-threshold","latency-tracking","latency-tracking-info-percentiles","lazyfree-lazy-eviction","lazyfree-lazy-expire","lazyfree-lazy-server-del","lazyfree-lazy-user-del","lazyfree-lazy-user-flush","lfu-decay-time","lfu-log-factor","linearizable-replica-reads","list-compress-depth","list-max-listpack-size","log-format","log-timestamp-format","loglevel","max-new-connections-per-cycle","max-new-tls-connections-per-cycle","maxclients","maxmemory-clients","maxmemory-eviction-tenacity","maxmemory-samples","no-appendfsync-on-rewrite","notify-keyspace-events","oom-score-adj","oom-score-adj-values","prefetch-batch-max-size","proc-title-template","propagation-error-behavior","proto-max-bulk-len","proxy-split-transactions","rdb-del-sync-files","rdb-save-incremental-fsync","rdb-version-check","rdbcompression","repl-backlog-size","repl-backlog-ttl","repl-disable-tcp-nodelay","repl-diskless-load","repl-diskless-sync","repl-diskless-sync-delay","repl-diskless-sync-max-replicas","repl-ping-replica-period","repl-timeout","replica-ignore-disk-write-errors","replica-ignore-maxmemory","replica-lazy-flush","set-max-intset-entries","set-max-listpack-entries","set-max-listpack-value","shutdown-on-sigint","shutdown-on-sigterm","shutdown-timeout","slot-migration-max-failover-repl-bytes","stop-writes-on-bgsave-error","stream-node-max-bytes","stream-node-max-entries","tcp-keepalive","timeout","tracking-table-max-keys","zset-max-listpack-entries","zset-max-listpack-value"])
              consistency:
                default:
                  acks: inSync
                  copyLagMs: 1000
                  minInSync: 1
                description: |-
                  When writes are acknowledged, and what happens when copies are missing. Default: a write is acknowledged once
                  every in-sync copy has it. Changes apply without replacing members.
                properties:
                  acks:
                    default: inSync
                    description: |-
                      When a write is acknowledged. `inSync`: once every in-sync copy has it, so that a failover does not lose it.
                      `primary`: once the primary has executed it, which is faster, but a failover may lose the latest writes.
                      Default: `inSync`.
                    enum:
                    - inSync
                    - primary
                    type: string
                  copyLagMs:
                    default: 1000
                    description: |-
                      How long writes wait for a replica that does not acknowledge them, in milliseconds from 250 to 60000. After
                      that, the replica is marked out of sync and writes are acknowledged without it. Default: `1000`.
                    format: int32
                    type: integer
                    x-kubernetes-validations:
                    - message: consistency.copyLagMs must be between 250 and 60000
                      rule: self >= 250 && self <= 60000
                  minInSync:
                    default: 1
                    description: |-
                      The number of copies, including the primary, that must be in sync for a shard to accept writes. At most
                      `copies`. Default: `1`, so a shard accepts writes as long as it has one copy.
                    format: int32
                    type: integer
                    x-kubernetes-validations:
                    - message: consistency.minInSync must be between 1 and copies
                      rule: self >= 1 && self <= 5
                  onDataLoss:
                    description: |-
                      What a shard does after losing its last in-sync copy. `StartEmpty`: it resumes without its data.
                      `ResumeStale`: it resumes from the most advanced copy that is left, which may lack the latest writes and
                      deletions, or empty if there is none. `Wait`: it stays unavailable until you choose one of these. Default: `Wait`
                      with volumes. Without them, `StartEmpty` if `memory.policy` is `allkeys-…`, and otherwise `ResumeStale`.
                    enum:
                    - Wait
                    - StartEmpty
                    - ResumeStale
                    - null
                    nullable: true
                    type: string
                type: object
              copies:
                description: |-
                  The number of members that hold each shard, including the primary, from 1 to 5. With 2 or more, a shard survives
                  the loss of one member. Example: `2`.
                format: int32
                type: integer
                x-kubernetes-validations:
                - message: copies must be between 1 and 5, including the primary; with 2, a shard survives the loss of one member
                  rule: self >= 1 && self <= 5
              deletionProtection:
                description: |-
                  With `true`, the API server refuses to delete this CacheCluster or its namespace. It needs the admission policy
                  that the chart installs. Default: `false`. Changes apply without replacing members.
                type: boolean
              expose:
                description: |-
                  Creates the Service `NAME-outside` for the proxy port, 6378, where the whole cluster looks like a single server.
                  Use it for clients without cluster support, load balancers and tools. The operator creates the Service once
                  every member runs a version that has this port. Default: no such Service. Example: `{type: LoadBalancer}`.
                  Changes apply without replacing members.
                nullable: true
                properties:
                  annotations:
                    additionalProperties:
                      type: string
                    description: |-
                      Annotations for the Service, for example to configure a load balancer. Default: none. Example:
                      `{service.beta.kubernetes.io/aws-load-balancer-scheme: internal}`.
                    maxProperties: 256
                    type: object
                    x-kubernetes-validations:
                    - message: the keys of expose.annotations must be at most 63 letters, digits, '-', '_' and '.', after an optional prefix, for example example.com/cost-center
                      messageExpression: 'self.filter(key, !(key.matches(''^([A-Za-z0-9]([-A-Za-z0-9.]*[A-Za-z0-9])?/)?[A-Za-z0-9]([-A-Za-z0-9_.]{0,61}[A-Za-z0-9])?$'')))[0] + ": the keys of expose.annotations must be at most 63 letters, digits, ''-'', ''_'' and ''.'', after an optional prefix, for example example.com/cost-center"'
                      optionalOldSelf: true
                      rule: self.all(key, oldSelf.hasValue() && key in oldSelf.value() || key.matches('^([A-Za-z0-9]([-A-Za-z0-9.]*[A-Za-z0-9])?/)?[A-Za-z0-9]([-A-Za-z0-9_.]{0,61}[A-Za-z0-9])?$'))
                  type:
                    default: ClusterIP
                    description: |-
                      The type of the Service. `ClusterIP` is reachable only inside Kubernetes; `NodePort` and `LoadBalancer` are also
                      reachable from outside. Default: `ClusterIP`.
                    enum:
                    - ClusterIP
                    - LoadBalancer
                    - NodePort
                    type: string
                type: object
              follow:
                description: |-
                  A running Redis or Valkey to migrate from. The cluster copies its data, keeps up with its writes, and forwards
                  requests to it until the cut-over. It can be set only when the cluster is created, and removed only after the
                  cut-over. Default: none. Example: `{url: "redis://old:6379", secretName: old}`.
                nullable: true
                properties:
                  accept:
                    description: |-
                      The losses that do not stop the migration. A warning in the status names each one when it applies. Default:
                      none. Example: `[TooLittleMemory]`.
                    items:
                      description: A loss that stops a migration unless `follow.accept` names it.
                      enum:
                      - TooLittleMemory
                      - LargeKeys
                      - Eviction
                      - Persistence
                      - Scripts
                      - Buckets
                      - Tags
                      - SourceFull
                      - SourceLost
                      type: string
                    maxItems: 16
                    type: array
                  holdSeconds:
                    description: |-
                      How long an attempt to cut over may hold requests, in seconds from 1 to 30. After that, members forward them
                      again. Default: `2`.
                    format: int32
                    nullable: true
                    type: integer
                    x-kubernetes-validations:
                    - message: follow.holdSeconds must be between 1 and 30
                      rule: self >= 1 && self <= 30
                  ignoreClients:
                    description: 'Cut over even if applications are still connected to the source. Default: `false`.'
                    type: boolean
                  secretName:
                    description: |-
                      A Secret in this namespace with the source's credentials. All keys are optional: `username`, `password`,
                      `sentinel-username`, `sentinel-password`, `ca.crt`, `tls.crt`, `tls.key`, and `password.USER` for each restricted
                      user that runs scripts. Default: none. Referencing a different Secret starts a rolling update.
                    maxLength: 253
                    type: string
                    x-kubernetes-validations:
                    - message: 'secretName must be the name of a Kubernetes object: lowercase letters, digits, ''-'' and ''.'''
                      optionalOldSelf: true
                      rule: oldSelf.hasValue() && oldSelf.value() == self || self.matches('^([a-z0-9]([-a-z0-9.]*[a-z0-9])?)?$')
                  serve:
                    default: Source
                    description: |-
                      Who executes requests. `Source`: members forward them to the source. `Here`: the cluster cuts over as soon as it
                      safely can. It can be set back to `Source` only until the cut-over has happened. Default: `Source`.
                    enum:
                    - Source
                    - Here
                    type: string
                  skipKeys:
                    description: 'Glob patterns of keys that are not copied, such as the values of modules. Default: none. Example: `["tmp:*"]`.'
                    items:
                      type: string
                    type: array
                  unfenced:
                    description: |-
                      Cut over even if the source cannot be paused or made to reject writes, as at managed services. Writes that
                      bypass this cluster may then be lost. Default: `false`.
                    type: boolean
                  url:
                    description: |-
                      The address of the source: `redis://HOST:PORT` for a server or any node of a cluster, or
                      `redis+sentinel://HOST:PORT/NAME` for Sentinel. Write `rediss` for TLS, and separate several hosts with commas.
                      It can be corrected until the cut-over. Example: `redis://old:6379`.
                    maxLength: 1024
                    type: string
                    x-kubernetes-validations:
                    - message: 'follow.url must not contain a user, a password or options: put credentials into the Secret that follow.secretName names'
                      rule: '!self.contains(''@'') && !self.contains(''?'')'
                    - message: follow.url must look like redis://old:6379 or redis+sentinel://old:26379/mymaster, with rediss for TLS and without a database
                      rule: self.matches('(?i)^(redis|valkey)s?(://[^/]+(/0?)?|[-+]sentinel://[^/]+/[^/]+/?)$')
                required:
                - url
                type: object
              image:
                description: |-
                  The container image of the members, for example `registry.example/ringmaster-node:1.2.3`. Default: the
                  operator's default node image at the time the cluster was created; upgrading the operator does not change it.
                  Changing it starts a rolling update.
                type: string
                x-kubernetes-validations:
                - message: image must be an image reference such as registry.example/ringmaster-node:1.2.3
                  rule: self.size() <= 512 && !self.contains(' ')
              imagePullSecrets:
                description: |-
                  Secrets in this namespace with credentials for the image's registry. Default: none. Example: `[{name:
                  registry}]`. Changing it starts a rolling update.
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
                  onCordon: Replace
                  repairAfterSeconds: 60
                description: |-
                  How and when the operator replaces members during drains, rolling updates and repairs. Default: as soon as
                  needed. Changes apply without replacing members.
                properties:
                  canarySeconds:
                    description: |-
                      How long the first member with a new image (the canary) must run as a replica, and then again as a primary,
                      before the rolling update continues, in seconds from 0 to 86400. `0` disables the canary and automatic rollback.
                      Default: `60`.
                    format: int32
                    type: integer
                    x-kubernetes-validations:
                    - message: maintenance.canarySeconds must be between 0 and 86400
                      rule: self >= 0 && self <= 86400
                  lingerSeconds:
                    description: |-
                      How long a replaced member keeps running to redirect clients, in seconds from 0 to 3600, counted from its last
                      client request. The member stops after ten minutes in any case, or after this time if that is longer. Clients
                      should refresh the cluster topology at least this often. Default: automatic, which is a few seconds if clients
                      find another member at the same address, and otherwise 60.
                    format: int32
                    nullable: true
                    type: integer
                    x-kubernetes-validations:
                    - message: maintenance.lingerSeconds must be between 0 and 3600
                      rule: self >= 0 && self <= 3600
                  maxSurge:
                    description: |-
                      The number of members that a rolling update replaces at a time, from 1 to 20. Default: automatic, which is a
                      quarter of the members, at most 16, and one per shard.
                    format: int32
                    nullable: true
                    type: integer
                    x-kubernetes-validations:
                    - message: maintenance.maxSurge must be between 1 and 20
                      rule: self >= 1 && self <= 20
                  onCordon:
                    default: Replace
                    description: |-
                      What happens when a node is cordoned, or tainted by an autoscaler that is about to remove it. `Replace`: its
                      members are replaced immediately. `Ignore`: they stay until they are evicted, for example by `kubectl drain`,
                      and are then replaced, one per shard at a time. Default: `Replace`.
                    enum:
                    - Replace
                    - Ignore
                    type: string
                  onNoRoom:
                    description: |-
                      What happens when a quota or full nodes leave no room for a spare. `Wait`: the replacement waits. `ReplaceInPlace`:
                      the operator stops one replica of a shard at a time and gives its room to the spare, so that drains and rolling
                      updates finish. The shard has one copy fewer meanwhile, and the replica's clients must reconnect. It needs more
                      `copies` than `consistency.minInSync`. Default: `Wait`.
                    enum:
                    - Wait
                    - ReplaceInPlace
                    - null
                    nullable: true
                    type: string
                  paused:
                    description: |-
                      With `true`, the operator does not add, replace or remove members, even when their node is drained. Members keep
                      serving and still fail over, and the Services follow. Changes to users and passwords still apply. Default: `false`.
                    type: boolean
                  repairAfterSeconds:
                    default: 60
                    description: |-
                      How long the operator waits for a lost member to come back before replacing it, in seconds from 1 to 86400.
                      Default: `60`.
                    format: int32
                    type: integer
                    x-kubernetes-validations:
                    - message: maintenance.repairAfterSeconds must be between 1 and 86400
                      rule: self >= 1 && self <= 86400
                  syncBytesPerSecond:
                    description: |-
                      The bandwidth limit for all the full syncs that one member sends, in bytes per second, at least `64Ki`. Default:
                      no limit. Example: `50Mi`. Changes apply only to members that are created afterwards.
                    maxLength: 32
                    x-kubernetes-int-or-string: true
                    x-kubernetes-validations:
                    - message: maintenance.syncBytesPerSecond must be empty or a quantity of at least 64Ki, for example 50Mi
                      rule: string(self) == '' || (string(self).size() <= 32 && isQuantity(string(self)) && quantity(string(self)).compareTo(quantity('64Ki')) >= 0)
                  window:
                    description: |-
                      The maintenance window. Rolling updates and other replacements that are not urgent start only inside it. Drains
                      and repairs of lost members start immediately. Default: no window, so replacements start at any time.
                    nullable: true
                    properties:
                      days:
                        description: 'The days on which the window opens. Default: every day. Example: `[Sat, Sun]`.'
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
                        description: 'The time at which the window opens, as `HH:MM`. Example: `"02:00"`.'
                        maxLength: 16
                        type: string
                        x-kubernetes-validations:
                        - message: maintenance.window.from must be a time from 00:00 to 23:59, for example "02:00"
                          rule: self.matches('^([01][0-9]|2[0-3]):[0-5][0-9]$')
                      hours:
                        description: |-
                          The length of the window, in hours from 1 to 24. A replacement that is in progress when the window closes is
                          completed.
                        format: int32
                        type: integer
                        x-kubernetes-validations:
                        - message: maintenance.window.hours must be between 1 and 24
                          rule: self >= 1 && self <= 24
                      timeZone:
                        default: UTC
                        description: 'The IANA time zone of `from`. Default: `UTC`. Example: `Europe/Berlin`.'
                        maxLength: 64
                        type: string
                        x-kubernetes-validations:
                        - message: maintenance.window.timeZone must be an IANA name such as Europe/Berlin or UTC
                          optionalOldSelf: true
                          rule: oldSelf.hasValue() && oldSelf.value() == self || self.contains('/') || self.lowerAscii() in ["cet","cst6cdt","cuba","eet","egypt","eire","est","est5edt","factory","gb","gb-eire","gmt","gmt+0","gmt-0","gmt0","greenwich","hongkong","hst","iceland","iran","israel","jamaica","japan","kwajalein","libya","met","mst","mst7mdt","navajo","nz","nz-chat","poland","portugal","prc","pst8pdt","roc","rok","singapore","turkey","uct","universal","utc","w-su","wet","zulu"]
                    required:
                    - from
                    - hours
                    type: object
                type: object
              memcached:
                description: |-
                  Whether members also serve the same keys over the memcached protocol, on port 11211 of the cluster's Service.
                  Buckets offer memcached regardless of this field. Default: `false`. Changing it starts a rolling update.
                type: boolean
              memory:
                default:
                  max: 1Gi
                  policy: allkeys-lru
                description: |-
                  How much data each member holds, and the eviction policy. Default: `1Gi` with `allkeys-lru`. Changing it starts
                  a rolling update, except that a larger `max` resizes the pods in place where Kubernetes supports that.
                properties:
                  clients:
                    description: |-
                      The memory that all clients of a member may use together for requests, unread replies, queued transactions and
                      running scripts. One client may use half of it, which limits the size of values, replies and pipelines. It is
                      added to the container's memory limit. At least `64Mi`. Default: one eighth of `max`, but at least `128Mi`.
                    maxLength: 32
                    x-kubernetes-int-or-string: true
                    x-kubernetes-validations:
                    - message: memory.clients must be a quantity of at least 64Mi, for example 256Mi
                      rule: string(self) == '' || (string(self).size() <= 32 && isQuantity(string(self)) && quantity(string(self)).compareTo(quantity('64Mi')) >= 0)
                  compression:
                    description: |-
                      With `Zstd`, members compress strings of 128 bytes to 256 KiB with dictionaries that they train themselves, so
                      that more of them fit in `max`. Clients see the same values, at the cost of CPU time. Default: `None`.
                      Changes apply without replacing members.
                    enum:
                    - None
                    - Zstd
                    type: string
                  max:
                    default: 1Gi
                    description: |-
                      The memory for keys and values in each member, at least `16Mi`. The cluster holds `shards` times this amount.
                      The container's memory limit is higher, to leave room for buffers. Default: `1Gi`. Lowering it evicts the keys
                      that no longer fit once the rolling update may start, so one change can reduce it by at most half.
                    maxLength: 32
                    x-kubernetes-int-or-string: true
                    x-kubernetes-validations:
                    - message: memory.max must be a quantity of at least 16Mi, in units such as Mi or Gi, for example 1Gi
                      rule: string(self).size() <= 32 && isQuantity(string(self)) && quantity(string(self)).compareTo(quantity('16Mi')) >= 0
                  policy:
                    default: allkeys-lru
                    description: |-
                      The eviction policy: which keys are evicted when memory is full. The names are those of `maxmemory-policy` in
                      Redis. `noeviction` rejects writes instead. `allkeys-s3fifo` keeps frequently used keys when many others are
                      used only once. `allkeys-density` prefers small and frequently used keys, which usually gives the fewest misses.
                      Default: `allkeys-lru`. A policy other than `allkeys-…` changes the defaults of `storage.type`,
                      `consistency.onDataLoss` and the buckets' `whenFull`, so that the data is kept.
                    enum:
                    - noeviction
                    - allkeys-lru
                    - allkeys-lfu
                    - allkeys-s3fifo
                    - allkeys-density
                    - allkeys-random
                    - volatile-lru
                    - volatile-lfu
                    - volatile-random
                    - volatile-ttl
                    type: string
                type: object
              networkPolicy:
                description: |-
                  Creates a NetworkPolicy that admits only the operator, the cluster's own pods and the listed peers to the
                  members. `{}` admits clients from this namespace. Default: no policy. Changes apply without replacing members.
                nullable: true
                properties:
                  clients:
                    description: |-
                      Who may use the cache, in the same form as `from` in a NetworkPolicy. An empty list admits no client. Default:
                      all pods in this namespace. Example: `[{podSelector: {matchLabels: {app: shop}}}]`.
                    items:
                      type: object
                      x-kubernetes-map-type: atomic
                      x-kubernetes-preserve-unknown-fields: true
                    nullable: true
                    type: array
                  monitoring:
                    description: |-
                      Who may reach metrics and status on port 8379, in the same form. List Prometheus and, for `kubectl ringmaster`,
                      the addresses of the API server. Default: none.
                    items:
                      type: object
                      x-kubernetes-map-type: atomic
                      x-kubernetes-preserve-unknown-fields: true
                    type: array
                type: object
              placement:
                default:
                  spread: topology.kubernetes.io/zone
                description: |-
                  Which nodes the members may run on. Default: any node, with the copies of a shard spread across zones. Changing
                  it starts a rolling update.
                properties:
                  nodeAffinity:
                    description: 'The node affinity of the members, in the same form as a pod''s `affinity.nodeAffinity`. Default: none.'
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
                    description: 'Members run only on nodes that have these labels. Default: none. Example: `{pool: cache}`.'
                    maxProperties: 256
                    type: object
                    x-kubernetes-validations:
                    - message: the keys of placement.nodeSelector must be at most 63 letters, digits, '-', '_' and '.', after an optional prefix, for example example.com/cost-center
                      messageExpression: 'self.filter(key, !(key.matches(''^([A-Za-z0-9]([-A-Za-z0-9.]*[A-Za-z0-9])?/)?[A-Za-z0-9]([-A-Za-z0-9_.]{0,61}[A-Za-z0-9])?$'')))[0] + ": the keys of placement.nodeSelector must be at most 63 letters, digits, ''-'', ''_'' and ''.'', after an optional prefix, for example example.com/cost-center"'
                      optionalOldSelf: true
                      rule: self.all(key, oldSelf.hasValue() && key in oldSelf.value() || key.matches('^([A-Za-z0-9]([-A-Za-z0-9.]*[A-Za-z0-9])?/)?[A-Za-z0-9]([-A-Za-z0-9_.]{0,61}[A-Za-z0-9])?$'))
                  spread:
                    default: topology.kubernetes.io/zone
                    description: |-
                      The node label to spread over. Where possible, the copies of a shard run on nodes with different values of this
                      label. Default: `topology.kubernetes.io/zone`.
                    type: string
                    x-kubernetes-validations:
                    - message: placement.spread must be a node label, for example topology.kubernetes.io/zone
                      rule: self.size() >= 1 && self.size() <= 253
                  tolerations:
                    description: 'The taints that members tolerate. Default: none. Example: `[{key: pool, value: cache, effect: NoSchedule}]`.'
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
                  Extra settings for the members' pods, such as labels, sidecars and the security context. Default: none. Changing
                  it starts a rolling update.
                properties:
                  annotations:
                    additionalProperties:
                      type: string
                    description: 'Extra annotations for the members'' pods. Default: none. Example: `{sidecar.istio.io/inject: "false"}`.'
                    maxProperties: 256
                    type: object
                    x-kubernetes-validations:
                    - message: the keys of pod.annotations must be at most 63 letters, digits, '-', '_' and '.', after an optional prefix, for example example.com/cost-center
                      messageExpression: 'self.filter(key, !(key.matches(''^([A-Za-z0-9]([-A-Za-z0-9.]*[A-Za-z0-9])?/)?[A-Za-z0-9]([-A-Za-z0-9_.]{0,61}[A-Za-z0-9])?$'')))[0] + ": the keys of pod.annotations must be at most 63 letters, digits, ''-'', ''_'' and ''.'', after an optional prefix, for example example.com/cost-center"'
                      optionalOldSelf: true
                      rule: self.all(key, oldSelf.hasValue() && key in oldSelf.value() || key.matches('^([A-Za-z0-9]([-A-Za-z0-9.]*[A-Za-z0-9])?/)?[A-Za-z0-9]([-A-Za-z0-9_.]{0,61}[A-Za-z0-9])?$'))
                  env:
                    description: |-
                      Extra environment variables for the member's container, in the same form as a container's `env`. Default: none.
                      Example: `[{name: RINGMASTER_LOG, value: debug}]`.
                    items:
                      type: object
                      x-kubernetes-map-type: atomic
                      x-kubernetes-preserve-unknown-fields: true
                    type: array
                  jobServiceAccountName:
                    description: |-
                      The ServiceAccount of the backup, restore and bridge Jobs. Bind an AWS IAM role to this one, so that members do
                      not get its credentials. Default: `serviceAccountName`.
                    maxLength: 253
                    type: string
                    x-kubernetes-validations:
                    - message: 'pod.jobServiceAccountName must be the name of a Kubernetes object: lowercase letters, digits, ''-'' and ''.'''
                      optionalOldSelf: true
                      rule: oldSelf.hasValue() && oldSelf.value() == self || self.matches('^([a-z0-9]([-a-z0-9.]*[a-z0-9])?)?$')
                  labels:
                    additionalProperties:
                      maxLength: 63
                      pattern: ^(([A-Za-z0-9][-A-Za-z0-9_.]*)?[A-Za-z0-9])?$
                      type: string
                    description: |-
                      Extra labels for the members' pods and StatefulSets, for example for admission policies or cost allocation.
                      Default: none. Example: `{team: payments}`.
                    maxProperties: 64
                    type: object
                    x-kubernetes-validations:
                    - message: pod.labels must not start with ringmaster.dev/ or app.kubernetes.io/, because the operator selects members by those labels
                      rule: self.all(label, !label.startsWith('ringmaster.dev/') && !label.startsWith('app.kubernetes.io/'))
                    - message: the keys of pod.labels must be at most 63 letters, digits, '-', '_' and '.', after an optional prefix, for example example.com/cost-center
                      messageExpression: 'self.filter(key, !(key.matches(''^([A-Za-z0-9]([-A-Za-z0-9.]*[A-Za-z0-9])?/)?[A-Za-z0-9]([-A-Za-z0-9_.]{0,61}[A-Za-z0-9])?$'')))[0] + ": the keys of pod.labels must be at most 63 letters, digits, ''-'', ''_'' and ''.'', after an optional prefix, for example example.com/cost-center"'
                      optionalOldSelf: true
                      rule: self.all(key, oldSelf.hasValue() && key in oldSelf.value() || key.matches('^([A-Za-z0-9]([-A-Za-z0-9.]*[A-Za-z0-9])?/)?[A-Za-z0-9]([-A-Za-z0-9_.]{0,61}[A-Za-z0-9])?$'))
                  priorityClassName:
                    description: |-
                      The PriorityClass of the members' pods, which lets them preempt pods of lower priority when nodes are full.
                      While it changes, a new member is created only where it fits without preemption. Default: the Kubernetes
                      cluster's default priority.
                    maxLength: 253
                    type: string
                    x-kubernetes-validations:
                    - message: 'pod.priorityClassName must be the name of a Kubernetes object: lowercase letters, digits, ''-'' and ''.'''
                      optionalOldSelf: true
                      rule: oldSelf.hasValue() && oldSelf.value() == self || self.matches('^([a-z0-9]([-a-z0-9.]*[a-z0-9])?)?$')
                  securityContext:
                    description: |-
                      Fields of the pods' `securityContext`, also for backup and restore Jobs. Default: `runAsNonRoot` and the
                      `RuntimeDefault` seccomp profile, which stay unless you override them. Example: `{runAsUser: 1000, fsGroup: 1000}`.
                    nullable: true
                    type: object
                    x-kubernetes-map-type: atomic
                    x-kubernetes-preserve-unknown-fields: true
                  serviceAccountName:
                    description: |-
                      The ServiceAccount of the members' pods, for admission policies and registry credentials. Members do not call
                      the Kubernetes API, so its token is not mounted. Default: the namespace's `default` ServiceAccount.
                    maxLength: 253
                    type: string
                    x-kubernetes-validations:
                    - message: 'pod.serviceAccountName must be the name of a Kubernetes object: lowercase letters, digits, ''-'' and ''.'''
                      optionalOldSelf: true
                      rule: oldSelf.hasValue() && oldSelf.value() == self || self.matches('^([a-z0-9]([-a-z0-9.]*[a-z0-9])?)?$')
                  sidecars:
                    description: |-
                      Extra containers, in the same form as a pod's `containers`. They start before the member and stop after it.
                      Default: none. Example: `[{name: agent, image: registry.example/agent:1}]`.
                    items:
                      type: object
                      x-kubernetes-map-type: atomic
                      x-kubernetes-preserve-unknown-fields: true
                    type: array
                  volumeMounts:
                    description: 'Where the member''s container mounts `volumes`, in the same form as a container''s `volumeMounts`. Default: none.'
                    items:
                      type: object
                      x-kubernetes-map-type: atomic
                      x-kubernetes-preserve-unknown-fields: true
                    type: array
                  volumes:
                    description: 'Extra volumes for `sidecars` and `volumeMounts`, in the same form as a pod''s `volumes`. Default: none.'
                    items:
                      type: object
                      x-kubernetes-map-type: atomic
                      x-kubernetes-preserve-unknown-fields: true
                    type: array
                type: object
              resources:
                default: {}
                description: |-
                  The CPU request and limit of each member. The memory request and limit are computed from `memory`. Default: a
                  request of `100m` and no limit; busy members need more. Changing it starts a rolling update.
                properties:
                  limits:
                    description: 'The most CPU that each member may use. Default: no limit.'
                    properties:
                      cpu:
                        description: |-
                          CPU in cores, or in millicores with the suffix `m`: `500m` and `0.5` are both half a core. Default: `100m` as
                          the request (or the limit, if one is set), and no limit.
                        maxLength: 32
                        minimum: 0.0
                        pattern: ^([0-9]+(\.[0-9]*)?|\.[0-9]+)?([munk]|[eE][-+]?[0-9]+)?$
                        x-kubernetes-preserve-unknown-fields: true
                    type: object
                  requests:
                    description: 'The CPU that the scheduler reserves for each member. Default: `100m`, or the limit if one is set.'
                    properties:
                      cpu:
                        description: |-
                          CPU in cores, or in millicores with the suffix `m`: `500m` and `0.5` are both half a core. Default: `100m` as
                          the request (or the limit, if one is set), and no limit.
                        maxLength: 32
                        minimum: 0.0
                        pattern: ^([0-9]+(\.[0-9]*)?|\.[0-9]+)?([munk]|[eE][-+]?[0-9]+)?$
                        x-kubernetes-preserve-unknown-fields: true
                    type: object
                type: object
              restoreFrom:
                description: |-
                  The initial data of the new cluster: a backup, RDB files, or a single copy of a running server. They may come
                  from a different number of shards. Clients get
                  `LOADING` errors until the restore is complete. It can be set only when the cluster is created, and has no
                  effect afterwards, even if data is lost. Default: none.
                nullable: true
                properties:
                  buckets:
                    additionalProperties:
                      type: string
                    description: |-
                      Maps each CacheBucket in the backup to the CacheBucket of this cluster that receives its keys. `""` skips a
                      bucket. Default: the bucket of the same name; the restore waits until it exists. Example: `{shop: shop-copy,
                      blog: ""}`.
                    type: object
                  maxTtlSeconds:
                    description: 'The longest lifetime of a key that is copied from memcached, in seconds. Default: `300`.'
                    format: int32
                    nullable: true
                    type: integer
                    x-kubernetes-validations:
                    - message: restoreFrom.maxTtlSeconds must be at least 1
                      rule: self >= 1
                  secretName:
                    description: |-
                      The Secret with the credentials, in the form of `backup.secretName` for S3 and of `follow.secretName` for a
                      server. Default: `backup.secretName` for S3, otherwise none.
                    maxLength: 253
                    type: string
                    x-kubernetes-validations:
                    - message: 'secretName must be the name of a Kubernetes object: lowercase letters, digits, ''-'' and ''.'''
                      optionalOldSelf: true
                      rule: oldSelf.hasValue() && oldSelf.value() == self || self.matches('^([a-z0-9]([-a-z0-9.]*[a-z0-9])?)?$')
                  skipKeys:
                    description: |-
                      Glob patterns of keys that are left out of RDB files or of a server's data. It cannot be used with a backup.
                      Default: none. Example: `["tmp:*"]`.
                    items:
                      type: string
                    type: array
                  url:
                    description: |-
                      The `status.url` of a CacheBackup; the S3 URL of an RDB file, or of a folder of them; a Redis or Valkey, written
                      as in `follow.url`; or `memcached://HOST:PORT`. Example: `s3://bucket/path/sessions/20261222-0300`.
                    maxLength: 1024
                    type: string
                    x-kubernetes-validations:
                    - message: restoreFrom.url must be an S3 URL such as s3://bucket/path/sessions/20261222-0300, or a redis:// or memcached:// URL without credentials
                      rule: self.matches('^s3://[a-zA-Z0-9][-a-zA-Z0-9._]*(/.*)?$') || self.matches('(?i)^((redis|valkey)s?([-+]sentinel)?|memcached)://[^@?]+$')
                required:
                - url
                type: object
              sentinel:
                description: |-
                  Answers clients that are configured for Redis Sentinel, on port 26379 of the cluster's Service. Default: none.
                  Example: `{name: mymaster}`. Changing it starts a rolling update.
                nullable: true
                properties:
                  name:
                    description: 'The name of the primary that clients ask for. Example: `mymaster`.'
                    maxLength: 253
                    type: string
                    x-kubernetes-validations:
                    - message: sentinel.name must be printable ASCII without spaces, for example mymaster
                      rule: self.matches('^[!-~]+$')
                required:
                - name
                type: object
              service:
                description: 'Annotations and routing for the cluster''s Services. Default: none. Changes apply without replacing members.'
                nullable: true
                properties:
                  annotations:
                    additionalProperties:
                      type: string
                    description: |-
                      Annotations for the Service that has the cluster's name. Default: none. Example:
                      `{service.kubernetes.io/topology-mode: Auto}`.
                    maxProperties: 256
                    type: object
                    x-kubernetes-validations:
                    - message: the keys of service.annotations must be at most 63 letters, digits, '-', '_' and '.', after an optional prefix, for example example.com/cost-center
                      messageExpression: 'self.filter(key, !(key.matches(''^([A-Za-z0-9]([-A-Za-z0-9.]*[A-Za-z0-9])?/)?[A-Za-z0-9]([-A-Za-z0-9_.]{0,61}[A-Za-z0-9])?$'')))[0] + ": the keys of service.annotations must be at most 63 letters, digits, ''-'', ''_'' and ''.'', after an optional prefix, for example example.com/cost-center"'
                      optionalOldSelf: true
                      rule: self.all(key, oldSelf.hasValue() && key in oldSelf.value() || key.matches('^([A-Za-z0-9]([-A-Za-z0-9.]*[A-Za-z0-9])?/)?[A-Za-z0-9]([-A-Za-z0-9_.]{0,61}[A-Za-z0-9])?$'))
                  memberAnnotations:
                    additionalProperties:
                      type: string
                    description: |-
                      Annotations for the Services that lead to individual members: `NAME-members` and the stable addresses. Default:
                      none.
                    maxProperties: 256
                    type: object
                    x-kubernetes-validations:
                    - message: the keys of service.memberAnnotations must be at most 63 letters, digits, '-', '_' and '.', after an optional prefix, for example example.com/cost-center
                      messageExpression: 'self.filter(key, !(key.matches(''^([A-Za-z0-9]([-A-Za-z0-9.]*[A-Za-z0-9])?/)?[A-Za-z0-9]([-A-Za-z0-9_.]{0,61}[A-Za-z0-9])?$'')))[0] + ": the keys of service.memberAnnotations must be at most 63 letters, digits, ''-'', ''_'' and ''.'', after an optional prefix, for example example.com/cost-center"'
                      optionalOldSelf: true
                      rule: self.all(key, oldSelf.hasValue() && key in oldSelf.value() || key.matches('^([A-Za-z0-9]([-A-Za-z0-9.]*[A-Za-z0-9])?/)?[A-Za-z0-9]([-A-Za-z0-9_.]{0,61}[A-Za-z0-9])?$'))
                  trafficDistribution:
                    description: |-
                      Makes the Services of the cluster and of its buckets prefer members close to the client, so that most reads stay
                      in the client's zone. `PreferSameNode` needs Kubernetes 1.34. Default: no preference.
                      Example: `PreferClose`.
                    enum:
                    - PreferClose
                    - PreferSameZone
                    - PreferSameNode
                    - null
                    nullable: true
                    type: string
                type: object
              shards:
                description: |-
                  The number of shards that the keys are split across, from 1 to 200. The cluster holds `shards` times
                  `memory.max` of data. Changing it migrates slots while clients keep working, and can be reverted at any time.
                  `kubectl scale` and autoscalers set this field. When you scale down, keys that do not fit are evicted; with
                  `memory.policy: noeviction`, scaling waits until they fit. Example: `3`.
                format: int32
                type: integer
                x-kubernetes-validations:
                - message: shards must be between 1 and 200, for example 3
                  rule: self >= 1 && self <= 200
              storage:
                default: {}
                description: |-
                  Persistence: whether members also write their data to disk. Default: volumes, unless `memory.policy` is
                  `allkeys-…`. Example: `{type: Volume, size: 40Gi}`.
                properties:
                  className:
                    description: |-
                      The StorageClass of the volumes. Default: the Kubernetes cluster's default StorageClass. Changing it starts a
                      rolling update.
                    maxLength: 253
                    pattern: ^[a-z0-9]([-a-z0-9.]*[a-z0-9])?$
                    type: string
                  limit:
                    description: |-
                      With `Ephemeral` only: the `ephemeral-storage` limit of each pod that holds data, at least `size`. Set it if a
                      LimitRange would add a smaller limit. Default: none. Changing it starts a rolling update.
                    maxLength: 32
                    x-kubernetes-int-or-string: true
                    x-kubernetes-validations:
                    - message: storage.limit must be a quantity of at least 64Mi, for example 40Gi
                      rule: string(self).size() <= 32 && isQuantity(string(self)) && quantity(string(self)).compareTo(quantity('64Mi')) >= 0
                  logVolume:
                    description: |-
                      A second volume per member for the write log, so that snapshots do not slow down log writes. Default: none.
                      Adding or removing it starts a rolling update. Example: `{size: 8Gi}`.
                    nullable: true
                    properties:
                      className:
                        description: 'The StorageClass of the log volume. Default: `storage.className`.'
                        maxLength: 253
                        pattern: ^[a-z0-9]([-a-z0-9.]*[a-z0-9])?$
                        type: string
                      size:
                        description: |-
                          The size of the log volume. Default: `memory.max` plus `tier.size` plus `2Gi`. It is expanded in the same way as
                          `storage.size`.
                        maxLength: 32
                        x-kubernetes-int-or-string: true
                        x-kubernetes-validations:
                        - message: storage.logVolume.size must be a quantity of at least 64Mi, for example 8Gi
                          rule: string(self).size() <= 32 && isQuantity(string(self)) && quantity(string(self)).compareTo(quantity('64Mi')) >= 0
                    type: object
                  onDelete:
                    description: |-
                      Whether to `Retain` or `Delete` the volumes when the CacheCluster is deleted. The volume of a replaced member is
                      always deleted. Default: `Retain`. Changes apply without replacing members.
                    enum:
                    - Retain
                    - Delete
                    - null
                    nullable: true
                    type: string
                  size:
                    description: |-
                      The size of each member's volume, at least `memory.max`. Default: three times `memory.max` plus `2Gi`, which
                      holds two snapshots and the log, plus 4.5 times `tier.size` if `tier` is set. Volumes are expanded in place if
                      their StorageClass allows it. Otherwise, or if you reduce the size, a rolling update starts. With `Ephemeral`,
                      this is each pod's `ephemeral-storage` request, which a member aims for but may exceed. The default is then no
                      request.
                    maxLength: 32
                    x-kubernetes-int-or-string: true
                    x-kubernetes-validations:
                    - message: storage.size must be a quantity of at least 64Mi, for example 40Gi
                      rule: string(self).size() <= 32 && isQuantity(string(self)) && quantity(string(self)).compareTo(quantity('64Mi')) >= 0
                  sync:
                    description: |-
                      When writes are flushed to disk (fsync). `everySecond`: a write is acknowledged once the copies have it in
                      memory; if they all lose power, up to two seconds of writes and deletions are lost. `always`: a write is
                      acknowledged only once it is on the copies' disks. Default: `everySecond`. Changing it starts a rolling update.
                    enum:
                    - everySecond
                    - always
                    - null
                    nullable: true
                    type: string
                  tier:
                    description: |-
                      The disk tier, which lets a shard hold more data than fits in memory. The least used values are kept only on
                      disk and are read on demand. All keys stay in memory. Default: none. Example: `{size: 40Gi}`. Changing it starts
                      a rolling update.
                    nullable: true
                    properties:
                      size:
                        description: |-
                          How much data each shard holds in addition to `memory.max`. Once both are full, keys are evicted or writes are
                          rejected. If you set `storage.size`, it must be at least `memory.max` plus three times this size. To fill the
                          tier completely, keep the default `storage.size`; with `logVolume`, 2.25 times `memory.max` plus 3.5 times this
                          size plus `512Mi` is enough.
                        maxLength: 32
                        x-kubernetes-int-or-string: true
                        x-kubernetes-validations:
                        - message: storage.tier.size must be a quantity of at least 64Mi, for example 40Gi
                          rule: string(self).size() <= 32 && isQuantity(string(self)) && quantity(string(self)).compareTo(quantity('64Mi')) >= 0
                    required:
                    - size
                    type: object
                  type:
                    description: |-
                      Where members store their data. `Memory`: only in memory, so a member loses it when its process stops.
                      `Ephemeral`: also in an emptyDir, which survives a container restart but not the deletion of the pod. `Volume`:
                      also in a PersistentVolumeClaim per member, which outlives the pod. Default: `Memory` if `memory.policy` is
                      `allkeys-…` and neither another field of `storage` nor `adoptVolumesOf` is set, otherwise `Volume`. A running
                      cluster loses its volumes only if you set another type. Changing it starts a rolling update.
                    enum:
                    - Memory
                    - Ephemeral
                    - Volume
                    - null
                    nullable: true
                    type: string
                type: object
                x-kubernetes-validations:
                - message: 'storage.size and storage.sync need storage.type: Volume or Ephemeral. Memory writes nothing to disk'
                  rule: '!has(self.type) || self.type != ''Memory'' || !(has(self.size) || has(self.sync))'
                - message: 'storage.limit needs storage.type: Ephemeral'
                  rule: has(self.type) && self.type == 'Ephemeral' || !has(self.limit)
                - message: 'storage.tier needs storage.type: Volume or Ephemeral'
                  rule: '!has(self.type) || self.type != ''Memory'' || !has(self.tier)'
                - message: 'storage.className, storage.logVolume and storage.onDelete need storage.type: Volume'
                  rule: '!has(self.type) || self.type == ''Volume'' || !(has(self.className) || has(self.logVolume) || has(self.onDelete))'
              threads:
                default: 0
                description: |-
                  The number of threads in each member that serve clients, at most 64. Default: `0`, which means one for each
                  whole CPU that is requested, from 1 to 8. Changing it starts a rolling update.
                format: int32
                type: integer
                x-kubernetes-validations:
                - message: threads must be between 0 (the default) and 64
                  rule: self >= 0 && self <= 64
              tls:
                description: |-
                  TLS for client connections. Default: none. To enable it on a cluster in use, add it with `mode: Optional`,
                  switch the clients to `rediss://`, and then remove `mode`. To disable it, reverse these steps. Adding or
                  removing it starts a rolling update. Example: `{secretName: sessions-tls}`.
                nullable: true
                properties:
                  clientCertificates:
                    description: |-
                      Verifies the certificates of clients (mutual TLS). Default: none are requested. Changing it starts a rolling
                      update. Example: `{caSecretName: clients-ca, userFrom: CN}`.
                    nullable: true
                    properties:
                      caSecretName:
                        description: |-
                          A Secret in this namespace whose `ca.crt` holds one or more CAs that issue client certificates. Members reload
                          it without restarting.
                        maxLength: 253
                        type: string
                        x-kubernetes-validations:
                        - message: tls.clientCertificates.caSecretName must name a Secret in this namespace with ca.crt
                          rule: self.size() >= 1
                        - message: 'tls.clientCertificates.caSecretName must be the name of a Kubernetes object: lowercase letters, digits, ''-'' and ''.'''
                          optionalOldSelf: true
                          rule: oldSelf.hasValue() && oldSelf.value() == self || self.matches('^([a-z0-9]([-a-z0-9.]*[a-z0-9])?)?$')
                      mode:
                        default: Required
                        description: |-
                          `Required`: clients without a certificate are rejected. `Optional`: they are accepted. An invalid certificate is
                          always rejected. Default: `Required`.
                        enum:
                        - Optional
                        - Required
                        type: string
                      userFrom:
                        default: None
                        description: |-
                          Logs a client in, without a password, as the user or bucket that this field of its certificate names: the
                          common name (`CN`), or a `URI` or `DNS` subject alternative name. Default: `None`, so clients log in as usual.
                        enum:
                        - None
                        - CN
                        - URI
                        - DNS
                        type: string
                    required:
                    - caSecretName
                    type: object
                  mode:
                    default: Required
                    description: |-
                      `Required`: new connections without TLS are rejected, while existing ones stay open. `Optional`: clients may
                      connect with or without TLS. Default: `Required`. Changes apply without replacing members.
                    enum:
                    - Optional
                    - Required
                    type: string
                  secretName:
                    description: |-
                      A Secret in this namespace with `tls.crt` and `tls.key`, such as one that cert-manager issues. Members reload a
                      renewed certificate without restarting. The certificate must cover `*.NAME-members.NAMESPACE.svc` and the
                      Service name that clients first connect to. Referencing a different Secret starts a rolling update.
                    maxLength: 253
                    type: string
                    x-kubernetes-validations:
                    - message: tls.secretName must name a Secret in this namespace with tls.crt and tls.key
                      rule: self.size() >= 1
                    - message: 'tls.secretName must be the name of a Kubernetes object: lowercase letters, digits, ''-'' and ''.'''
                      optionalOldSelf: true
                      rule: oldSelf.hasValue() && oldSelf.value() == self || self.matches('^([a-z0-9]([-a-z0-9.]*[a-z0-9])?)?$')
                required:
                - secretName
                type: object
                x-kubernetes-validations:
                - message: tls.clientCertificates.mode must be Optional while tls.mode is Optional, because plaintext clients have no certificate
                  rule: '!has(self.clientCertificates) || self.clientCertificates.mode == ''Optional'' || self.mode == ''Required'''
            required:
            - copies
            - shards
            type: object
            x-kubernetes-validations:
            - message: consistency.minInSync must not exceed copies, or no write could be accepted
              rule: '!has(self.consistency) || !has(self.consistency.minInSync) || self.consistency.minInSync <= self.copies'
            - message: storage.size must be at least memory.max. The default, three times memory.max plus 2Gi, holds two snapshots and the log
              rule: '!has(self.storage) || !has(self.storage.size) || !has(self.memory) || !isQuantity(string(self.storage.size)) || !isQuantity(string(self.memory.max)) || quantity(string(self.storage.size)).compareTo(quantity(string(self.memory.max))) >= 0'
            - message: 'storage.sync: always needs consistency.acks: inSync, because acks: primary acknowledges a write before the replicas have it'
              rule: '!has(self.storage) || !has(self.storage.sync) || self.storage.sync != ''always'' || !has(self.consistency) || !has(self.consistency.acks) || self.consistency.acks == ''inSync'''
            - message: 'clusterMode: false needs shards: 1, because clients without cluster support can reach only one shard'
              rule: '!has(self.clusterMode) || self.clusterMode || self.shards == 1'
            - message: 'auth.users requires exactly one definition of the default user, which clients without a username log in as: a generated password, auth.passwordSecret, or default in auth.users (rules: off rejects those clients)'
              rule: '!has(self.auth) || !has(self.auth.users) || self.auth.users.size() == 0 || !has(self.auth.passwordSecret) && !has(self.auth.generatePassword) || (has(self.auth.passwordSecret) || self.auth.generatePassword) != self.auth.users.exists(user, user.name == ''default'')'
            - message: 'auth.generatePassword cannot be combined with auth.passwordSecret: remove one of them'
              rule: '!has(self.auth) || !has(self.auth.passwordSecret) || !has(self.auth.generatePassword) || !self.auth.generatePassword'
            - message: 'tls can be added or removed only with mode: Optional, because connected clients would fail: keep Optional until all clients have switched'
              rule: 'has(self.tls) == has(oldSelf.tls) || (has(self.tls) ? self.tls.mode : oldSelf.tls.mode) == ''Optional'''
            - message: 'restoreFrom can be set only when a cluster is created: restore into a new CacheCluster and switch clients to it'
              rule: '!has(self.restoreFrom) || has(oldSelf.restoreFrom)'
            - message: 'follow can be set only when a cluster is created: create a new CacheCluster'
              rule: '!has(self.follow) || has(oldSelf.follow)'
            - message: 'follow cannot be combined with restoreFrom: following copies all data by itself'
              rule: '!has(self.follow) || !has(self.restoreFrom)'
            - message: 'adoptVolumesOf can be set only when a cluster is created, and must then stay: it identifies the cluster''s volumes'
              rule: 'has(self.adoptVolumesOf) ? has(oldSelf.adoptVolumesOf) && self.adoptVolumesOf == oldSelf.adoptVolumesOf : !has(oldSelf.adoptVolumesOf)'
            - message: 'adoptVolumesOf cannot be combined with follow or restoreFrom: the volumes have the data'
              rule: '!has(self.adoptVolumesOf) || !has(self.follow) && !has(self.restoreFrom)'
          status:
            default:
              observedGeneration: 0
            description: The most recently observed state of the cache cluster.
            nullable: true
            properties:
              acceptedSpec:
                description: Internal. The last spec that was accepted, as JSON. Repairs and drains continue from it while `spec` is refused.
                type: string
              binding:
                description: |-
                  The connection Secret, with `host`, `port`, `uri`, `sidecar-host`, `sidecar-uri` and, if clients need them,
                  `username` and `password`.
                nullable: true
                properties:
                  name:
                    description: 'Name of the referent. This field is effectively required, but due to backwards compatibility is allowed to be empty. Instances of this type with an empty value here are almost certainly wrong. More info: https://kubernetes.io/docs/concepts/overview/working-with-objects/names/#names'
                    type: string
                required:
                - name
                type: object
              canary:
                description: The first member that runs a new image. Present while it is being tested, and after a rollback.
                nullable: true
                properties:
                  counters:
                    description: Member counters that the operator stores for its own use. The format may change.
                    type: string
                  doubts:
                    default: 0
                    description: How many times the canary performed worse than the previous primary.
                    format: int64
                    minimum: 0.0
                    type: integer
                  dropouts:
                    default: 0
                    description: How many times the canary dropped out of the in-sync set or lost the primary role.
                    format: int64
                    minimum: 0.0
                    type: integer
                  image:
                    default: ''
                    description: The image under test.
                    type: string
                  member:
                    default: ''
                    description: The name of the canary's StatefulSet.
                    type: string
                  message:
                    description: An explanation of the problem, with measurements. For a canary that passed, what was compared.
                    type: string
                  phase:
                    default: Starting
                    description: |-
                      `Starting`: the canary is not in sync. `Following`: it is a replica, while its shard's primary is measured as a
                      baseline. `Serving`: it is the primary, and is measured. `Passed`: the rolling update continues. `Aborted`: the
                      update is rolled back, and this spec is not tried again.
                    enum:
                    - Starting
                    - Following
                    - Serving
                    - Passed
                    - Aborted
                    type: string
                  reason:
                    description: 'The canary''s latest problem: `DoesNotStart`, `Ended`, `OutOfSync`, `Differs`, `Failing` or `Slow`.'
                    type: string
                  seconds:
                    default: 0
                    description: The value of `maintenance.canarySeconds` that applies to this canary.
                    format: int64
                    minimum: 0.0
                    type: integer
                  since:
                    description: When the timer of the current phase started.
                    format: date-time
                    nullable: true
                    type: string
                  template:
                    default: ''
                    description: A hash of the spec that the canary was created from.
                    type: string
                type: object
              compressionRatio:
                description: |-
                  How many times as much memory the data would need without compression, such as `3.1`. Absent if nothing is
                  compressed.
                maxLength: 32
                type: string
              conditions:
                default: []
                description: |-
                  `Ready`: every shard is serving. `Progressing`: the operator is making a change; if the change is blocked, this
                  is False and the message says why. `Redundant`: all copies of every shard are in sync. `Degraded`: something
                  needs attention. `DataLost`: a shard has lost acknowledged writes at some point. `Persistent` (only with
                  `storage`): every in-sync copy is writing to its disk. `Restored` (only with `restoreFrom`): the restore has
                  finished. `CaughtUp` (only with `follow`): the copy is at most a second behind the source. `Reconciling` and
                  `Stalled` (only while True): summaries for deployment tools such as Flux. `CopiesDiffer` (only while True): a
                  copy's data differs from its primary's.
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
              connections:
                description: The applications' open connections. The counts are updated once they are off by more than a tenth.
                nullable: true
                properties:
                  withSidecar:
                    default: 0
                    description: The connections through a sidecar, which survive the replacement of their member.
                    format: int32
                    type: integer
                  withoutSidecar:
                    default: 0
                    description: All other connections.
                    format: int32
                    type: integer
                type: object
              copies:
                default:
                  fewest: 0
                  summary: ''
                  wanted: 0
                description: The desired and in-sync number of copies per shard.
                properties:
                  fewest:
                    default: 0
                    description: The lowest number of in-sync copies that any shard has.
                    format: int32
                    type: integer
                  summary:
                    default: ''
                    description: '`fewest` and `wanted` for display, for example `2/2`.'
                    type: string
                  wanted:
                    default: 0
                    description: The desired number of copies of each shard.
                    format: int32
                    type: integer
                type: object
              featureLevel:
                description: |-
                  The feature level that the ring has reached in this generation. Members can be rolled back only to an image that
                  supports this level.
                format: int64
                nullable: true
                type: integer
              follow:
                description: The state of the migration. Present with `spec.follow`.
                nullable: true
                properties:
                  clientsAtSource:
                    description: Up to 20 applications that are still connected to the source.
                    items:
                      type: string
                    type: array
                  cutOverAt:
                    description: When the operator first saw that the cluster had cut over.
                    format: date-time
                    nullable: true
                    type: string
                  cutOverPending:
                    default: false
                    description: Whether a cut-over may happen at any moment. It stays true until a withdrawal has reached the members.
                    type: boolean
                  cutOverProblem:
                    description: Why the requested cut-over has not happened yet.
                    nullable: true
                    properties:
                      message:
                        description: A human-readable explanation.
                        type: string
                      reason:
                        description: The cause, in one word.
                        type: string
                    required:
                    - message
                    - reason
                    type: object
                  fenced:
                    default: false
                    description: Whether every server of the source rejects writes.
                    type: boolean
                  heldMs:
                    description: How long the cut-over held requests, in milliseconds.
                    format: int64
                    nullable: true
                    type: integer
                  lagMs:
                    description: How far the copy is behind the source, in milliseconds, rounded up to 100 or a higher power of ten.
                    format: int64
                    nullable: true
                    type: integer
                  problem:
                    description: Why copying has stopped or, after the cut-over, what is wrong at the source.
                    nullable: true
                    properties:
                      message:
                        description: A human-readable explanation.
                        type: string
                      reason:
                        description: The cause, in one word.
                        type: string
                    required:
                    - message
                    - reason
                    type: object
                  progress:
                    description: How far the full copy is, while one is running.
                    type: string
                  stage:
                    default: Forwarding
                    description: |-
                      `Forwarding`: the source executes requests. `Holding`: requests wait for the cut-over. `Serving`: the cluster
                      has cut over, and serves its own data.
                    enum:
                    - Forwarding
                    - Holding
                    - Serving
                    type: string
                  verification:
                    description: The latest comparison of the source with the cluster.
                    nullable: true
                    properties:
                      busy:
                        default: 0
                        description: |-
                          The number of keys that were not compared, because they changed during every attempt, or exceed 64 MiB or
                          what the source's free memory allows.
                        format: int64
                        type: integer
                      different:
                        default: 0
                        description: The number of keys that differ, or that only one side has.
                        format: int64
                        type: integer
                      equal:
                        default: 0
                        description: The number of keys with the same value and expiry on both sides.
                        format: int64
                        type: integer
                      error:
                        description: Why it could not finish.
                        type: string
                      examples:
                        description: Some of the different and busy keys.
                        items:
                          type: string
                        type: array
                      finished:
                        default: false
                        description: Whether it has ended.
                        type: boolean
                      obstacles:
                        description: 'After a dry run: what refuses a cut-over unless a flag allows it.'
                        items:
                          description: What holds up a migration.
                          properties:
                            message:
                              description: A human-readable explanation.
                              type: string
                            reason:
                              description: The cause, in one word.
                              type: string
                          required:
                          - message
                          - reason
                          type: object
                        type: array
                      passed:
                        default: false
                        description: Whether it has ended without an error or a difference.
                        type: boolean
                      repaired:
                        description: The number of keys that differed and were copied again.
                        format: int64
                        nullable: true
                        type: integer
                      request:
                        default: ''
                        description: |-
                          The value of the annotation `ringmaster.dev/verify` when it began. A new value starts another comparison. One
                          that begins with `repair` copies differing keys again, and one that begins with `dry-run` also lists `obstacles`.
                        type: string
                    type: object
                  warnings:
                    description: What does not carry over, such as users, settings and unsupported commands.
                    items:
                      type: string
                    type: array
                type: object
              image:
                default: ''
                description: The image that new members are created from. It changes when the canary of a new image passes.
                type: string
              importWarnings:
                description: What did not carry over from the RDB files or the server in `spec.restoreFrom`.
                items:
                  type: string
                type: array
              members:
                default: []
                description: All members, including those that are starting or leaving.
                items:
                  description: The state of one member.
                  properties:
                    absentSince:
                      description: When the member became out of sync and unreachable.
                      format: date-time
                      nullable: true
                      type: string
                    creatingSince:
                      description: Internal. When the operator first tried to create the member's StatefulSet, while it does not exist.
                      format: date-time
                      nullable: true
                      type: string
                    failedTemplate:
                      description: |-
                        Internal. A hash of the spec with which the member's last spare failed to start. The next spare is created from a
                        different spec.
                      type: string
                    lag:
                      description: The number of writes that the member is behind its primary, rounded up to a power of two. 0 while it is in sync.
                      format: int64
                      type: integer
                    misplaced:
                      description: What is wrong with the member's placement, for example that another copy of its shard runs on the same node.
                      type: string
                    name:
                      description: The name of the member's StatefulSet. Its pod has the same name with the suffix `-0`.
                      type: string
                    node:
                      description: The node that the member's pod runs on.
                      type: string
                    placementTried:
                      description: Internal. When the operator last looked for a better node and found none. It tries again after ten minutes.
                      format: date-time
                      nullable: true
                      type: string
                    received:
                      description: |-
                        Internal. A sync progress counter that grows with each write and each MiB received. For a witness, the ring version that
                        it knows. -1 means that the member responds but knows no ring. -2 means that it is loading from disk or writing
                        all of its data to disk.
                      format: int64
                      nullable: true
                      type: integer
                    resizingSince:
                      description: |-
                        Internal. When an in-place resize of the member's memory or volumes was requested. If it has not taken effect after 30
                        seconds, the member is replaced. A volume that has started to expand gets ten minutes.
                      format: date-time
                      nullable: true
                      type: string
                    role:
                      description: |-
                        `Primary`: serves its shard. `Copy`: a replica that can take over. `Spare`: will replace another member.
                        `Witness`: votes but holds no data. `Retired`: was replaced, and still redirects clients. `Founder`: one of the
                        first members, before they form the ring.
                      enum:
                      - Primary
                      - Copy
                      - Spare
                      - Witness
                      - Retired
                      - Founder
                      type: string
                    shard:
                      description: The shard that the member holds a copy of. Absent for a witness, which votes but holds no data.
                      format: int32
                      nullable: true
                      type: integer
                    silentSince:
                      description: Internal. When the member stopped responding to the operator although its pod is running.
                      format: date-time
                      nullable: true
                      type: string
                    spareLostOn:
                      description: Internal. The node on which the member's last spare was lost or failed to start. The next spare prefers other nodes.
                      type: string
                    stalledSince:
                      description: Internal. When `received` stopped growing although the member is still syncing.
                      format: date-time
                      nullable: true
                      type: string
                    state:
                      description: |-
                        `Starting`: has not responded yet. `Syncing`: is receiving its shard's data. `InSync`: is up to date. `Leaving`:
                        is terminating, and serves until its replacement takes over. `Absent`: is out of sync and unreachable.
                        `Lingering`: was replaced, and waits for its last clients to leave.
                      enum:
                      - InSync
                      - Starting
                      - Syncing
                      - Leaving
                      - Absent
                      - Lingering
                      type: string
                    zone:
                      description: The zone of the member's node.
                      type: string
                  required:
                  - lag
                  - name
                  - role
                  - state
                  type: object
                type: array
              memory:
                description: The largest `memory.max` among the in-sync members. The spec can always be set back to this value.
                maxLength: 32
                type: string
              message:
                description: The message of the most important condition.
                type: string
              moves:
                description: The slot migrations that are in progress after a change of `shards`.
                items:
                  description: A slot migration. The source shard serves the slots until the target shard has all of their data.
                  properties:
                    from:
                      description: The source shard.
                      format: int32
                      type: integer
                    percent:
                      description: The percentage of the data that has been transferred, in steps of 10.
                      format: int32
                      type: integer
                    secondsLeft:
                      description: The estimated seconds remaining at the current rate, rounded up to a power of two.
                      format: int64
                      nullable: true
                      type: integer
                    slots:
                      description: The range of hash slots, for example `0-5460`.
                      type: string
                    to:
                      description: The target shard.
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
                description: The `metadata.generation` that this status describes.
                format: int64
                type: integer
              replacing:
                default: []
                description: The replacements that are in progress or pending.
                items:
                  description: The replacement of one member.
                  properties:
                    member:
                      description: The member that is being replaced.
                      type: string
                    reason:
                      description: 'Why the member is replaced: `NodeCordoned`, `Terminating`, `Outdated`, `Lost`, `Misplaced` or `Differs`.'
                      type: string
                    spare:
                      description: The member that will take its place. Absent until it is created.
                      type: string
                    waitingFor:
                      description: What the replacement is waiting for.
                      type: string
                  required:
                  - member
                  - reason
                  - waitingFor
                  type: object
                type: array
              ringEpoch:
                description: |-
                  Internal. The newest ring version that the operator has seen in this generation. After a loss of quorum, it shows whether
                  the surviving members missed a change.
                format: int64
                nullable: true
                type: integer
              ringGeneration:
                default: 0
                description: |-
                  How many times the whole cluster was bootstrapped or recovered. A value above 1 means that the ring was lost and
                  formed again; the condition `DataLost` says whether data was lost.
                format: int64
                minimum: 0.0
                type: integer
              shards:
                default:
                  serving: 0
                  summary: ''
                  wanted: 0
                description: The desired and serving number of shards.
                properties:
                  selector:
                    description: A label selector that matches the primary pod of each shard. Autoscalers measure these pods.
                    type: string
                  serving:
                    default: 0
                    description: The number of shards that are serving requests.
                    format: int32
                    type: integer
                  summary:
                    default: ''
                    description: '`serving` and `wanted` for display, for example `3/3`.'
                    type: string
                  wanted:
                    default: 0
                    description: The desired number of shards.
                    format: int32
                    type: integer
                type: object
              stalls:
                description: Internal. The slot migrations that are stalled or were abandoned because the target shard is full.
                items:
                  description: |-
                    A slot migration whose target shard is full. An abandoned migration is retried only when the target has room for
                    `neededBytes`, or after the spec changes.
                  properties:
                    arrivedBytes:
                      description: The bytes that had been transferred when the migration stalled.
                      format: int64
                      type: integer
                    from:
                      description: The source shard.
                      format: int32
                      type: integer
                    givenUp:
                      description: Whether the migration was abandoned.
                      type: boolean
                    lastSlot:
                      description: The last hash slot of the migration.
                      format: int32
                      type: integer
                    neededBytes:
                      description: The estimated memory that the slots need, in bytes.
                      format: int64
                      type: integer
                    since:
                      description: When the migration stopped making progress.
                      format: date-time
                      type: string
                    sourceBytes:
                      description: |-
                        The bytes that the source shard held when the migration stalled. Memory that it has freed since then is
                        subtracted from `neededBytes`.
                      format: int64
                      type: integer
                    tierExhausted:
                      description: Whether the target's memory filled with data that cannot move to its disk tier. The tier's free space does not count then.
                      type: boolean
                    to:
                      description: The target shard, which is full.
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
                description: The one-word reason of the most important condition.
                type: string
            type: object
        required:
        - spec
        title: CacheCluster
        type: object
        x-kubernetes-validations:
        - message: metadata.name must be at most 40 lowercase letters, digits and '-', start with a letter and not end with '-', because Services and pods are named after it
          rule: self.metadata.name.size() <= 40 && self.metadata.name.matches('^[a-z]([-a-z0-9]*[a-z0-9])?$')
        - message: 'memory.max cannot be reduced by more than half in one change, because keys that no longer fit are evicted: reduce it in steps'
          rule: '!has(self.spec.memory) || !has(oldSelf.spec.memory) || !isQuantity(string(self.spec.memory.max)) || !isQuantity(string(oldSelf.spec.memory.max)) || quantity(string(self.spec.memory.max)).add(quantity(string(self.spec.memory.max))).compareTo(quantity(string(oldSelf.spec.memory.max))) >= 0 || has(self.status) && has(self.status.memory) && isQuantity(self.status.memory) && quantity(string(self.spec.memory.max)).compareTo(quantity(self.status.memory)) >= 0'
        - message: shards times copies must be at most 400
          rule: self.spec.shards * self.spec.copies <= 400
        - message: 'follow can be removed only after the cut-over: to give up the migration, move the applications back to the source and delete the CacheCluster'
          rule: has(self.spec.follow) || !has(oldSelf.spec.follow) || has(self.status) && has(self.status.follow) && self.status.follow.stage == 'Serving'
        - message: 'follow.serve must stay Here after the cut-over, because the source lacks the writes since then: the way back is `kubectl ringmaster export`'
          rule: '!has(self.spec.follow) || !has(oldSelf.spec.follow) || self.spec.follow.serve == ''Here'' || oldSelf.spec.follow.serve == ''Source'' || !has(self.status) || !has(self.status.follow) || self.status.follow.stage != ''Serving'''
    served: true
    storage: true
    subresources:
      scale:
        labelSelectorPath: .status.shards.selector
        specReplicasPath: .spec.shards
        statusReplicasPath: .status.shards.serving
      status: {}
