apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: cachebackups.cache.ringmaster.dev
spec:
  group: cache.ringmaster.dev
  names:
    categories:
    - all
    kind: CacheBackup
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
        description: One backup of a CacheCluster in object storage. Deleting the resource leaves the backup there.
        properties:
          spec:
            description: One backup that is wanted. It cannot be changed.
            properties:
              cluster:
                description: The name of a CacheCluster in this namespace.
                maxLength: 40
                minLength: 1
                type: string
              deadlineSeconds:
                description: 'After how many seconds from its creation it is given up, from 10 to 86400. Default: the cluster''s `backup.deadlineSeconds`, or 3600.'
                format: int32
                nullable: true
                type: integer
                x-kubernetes-validations:
                - message: deadlineSeconds must lie between 10 and 86400
                  rule: self >= 10 && self <= 86400
              secretName:
                description: The Secret with the credentials, as for the cluster's `backup.secretName`, which is the default.
                maxLength: 253
                type: string
              to:
                description: 'Where it goes: into the folder `CLUSTER/NAME` below this. Default: the cluster''s `backup.to`. Example: `s3://bucket/path`.'
                maxLength: 512
                type: string
                x-kubernetes-validations:
                - message: to must be like s3://bucket/path
                  rule: self.matches('^s3://[a-zA-Z0-9][-a-zA-Z0-9._]*(/[-a-zA-Z0-9._=]+)*/?$')
            required:
            - cluster
            type: object
          status:
            description: What has come of the backup.
            nullable: true
            properties:
              bytes:
                description: How many bytes it takes there.
                format: int64
                nullable: true
                type: integer
              conditions:
                default: []
                description: '`Complete`: the backup is there, and can be restored.'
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
                description: When it was completed, or has failed.
                format: date-time
                nullable: true
                type: string
              keys:
                description: About how many keys it holds.
                format: int64
                nullable: true
                type: integer
              message:
                default: ''
                description: The same in a sentence.
                type: string
              oldestKept:
                description: 'Of a scheduled backup: the URL of the oldest one that it has kept. It has deleted those before.'
                type: string
              phase:
                default: Pending
                description: '`Completed` and `Failed` are final.'
                enum:
                - Pending
                - Running
                - Completed
                - Failed
                type: string
              reason:
                description: What it waits for, or why it has failed, in one word.
                type: string
              size:
                description: The same for people.
                type: string
              url:
                description: 'Where it is: what `restoreFrom.url` of a new cluster has to name.'
                type: string
              verified:
                default: false
                description: 'All of it was read back after it was written: every checksum was right, and every record could be read.'
                type: boolean
            type: object
        required:
        - spec
        title: CacheBackup
        type: object
        x-kubernetes-validations:
        - message: 'a CacheBackup is one run and cannot be changed: make another one'
          rule: self.spec == oldSelf.spec
    selectableFields:
    - jsonPath: .spec.cluster
    served: true
    storage: true
    subresources:
      status: {}
