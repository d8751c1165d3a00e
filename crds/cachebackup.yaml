apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: cachebackups.cache.ringmaster.dev
spec:
  conversion:
    strategy: None
  group: cache.ringmaster.dev
  names:
    categories:
    - all
    kind: CacheBackup
    listKind: CacheBackupList
    plural: cachebackups
    singular: cachebackup
  scope: Namespaced
  versions:
  - additionalPrinterColumns:
    - jsonPath: .spec.cluster
      name: Cluster
      type: string
    - jsonPath: .status.phase
      name: Phase
      type: string
    - jsonPath: .status.reason
      name: Reason
      type: string
    - jsonPath: .status.size
      name: Size
      type: string
    - jsonPath: .status.keys
      name: Keys
      type: integer
    - jsonPath: .status.verified
      name: Verified
      type: boolean
    - jsonPath: .status.url
      name: URL
      priority: 1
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
        description: One backup of a CacheCluster in object storage. Deleting this resource does not delete the stored backup.
        properties:
          spec:
            description: The backup to take. It cannot be changed after creation.
            properties:
              cluster:
                description: The name of the CacheCluster to back up, in this namespace.
                maxLength: 40
                minLength: 1
                type: string
              deadlineSeconds:
                description: |-
                  The backup fails if it has not finished this many seconds after its creation, from 10 to 86400. Default: the
                  cluster's `backup.deadlineSeconds`, or `3600`.
                format: int32
                nullable: true
                type: integer
                x-kubernetes-validations:
                - message: deadlineSeconds must be between 10 and 86400
                  rule: self >= 10 && self <= 86400
              secretName:
                description: |-
                  The Secret with the S3 credentials, in the same form as for the cluster's `backup.secretName`. Default: the
                  cluster's `backup.secretName`.
                maxLength: 253
                type: string
                x-kubernetes-validations:
                - message: 'secretName must be the name of a Kubernetes object: lowercase letters, digits, ''-'' and ''.'''
                  optionalOldSelf: true
                  rule: oldSelf.hasValue() && oldSelf.value() == self || self.matches('^([a-z0-9]([-a-z0-9.]*[a-z0-9])?)?$')
              to:
                description: |-
                  The S3 location. The backup is stored in the folder `CLUSTER/NAME` under it. Default: the cluster's `backup.to`.
                  Example: `s3://bucket/path`.
                maxLength: 512
                type: string
                x-kubernetes-validations:
                - message: to must be an S3 URL such as s3://bucket/path
                  rule: self.matches('^s3://[a-zA-Z0-9][-a-zA-Z0-9._]*(/[-a-zA-Z0-9._=]+)*/?$')
            required:
            - cluster
            type: object
          status:
            default:
              observedGeneration: 0
            description: The progress and result of the backup.
            nullable: true
            properties:
              bytes:
                description: The size of the stored backup, in bytes.
                format: int64
                nullable: true
                type: integer
              conditions:
                default: []
                description: The condition `Complete` is true once the backup is stored and can be restored.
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
              finishedAt:
                description: When the backup completed or failed.
                format: date-time
                nullable: true
                type: string
              keptBeforeDrop:
                description: |-
                  The folders beside `oldestKept` that were retained beyond `keep`, because the cluster or a bucket has since
                  lost more than half of their keys.
                items:
                  type: string
                type: array
              keys:
                description: The approximate number of keys in the backup.
                format: int64
                nullable: true
                type: integer
              message:
                default: ''
                description: A human-readable explanation of the phase and reason.
                type: string
              observedGeneration:
                description: The `metadata.generation` that this status describes, or 0 until the operator has seen the backup.
                format: int64
                nullable: true
                type: integer
              oldestKept:
                description: |-
                  For a scheduled backup, the URL of the oldest backup within `keep`. Older scheduled backups were deleted, except
                  those in `keptBeforeDrop`.
                type: string
              phase:
                default: Pending
                description: The phase of the backup. `Completed` and `Failed` are final.
                enum:
                - Pending
                - Running
                - Completed
                - Failed
                type: string
              reason:
                description: A one-word reason why the backup is waiting or has failed.
                type: string
              size:
                description: The size of the stored backup, in human-readable form.
                type: string
              url:
                description: The location of the backup. To restore it, use this as `restoreFrom.url` of a new cluster.
                type: string
              verified:
                default: false
                description: |-
                  Whether the whole backup was read back after it was written, with every checksum correct and every record
                  readable.
                type: boolean
            type: object
        required:
        - spec
        title: CacheBackup
        type: object
        x-kubernetes-validations:
        - message: 'the spec of a CacheBackup cannot be changed: create a new CacheBackup'
          rule: self.spec == oldSelf.spec
    selectableFields:
    - jsonPath: .spec.cluster
    served: true
    storage: true
    subresources:
      status: {}
