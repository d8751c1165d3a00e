apiVersion: v2
name: ringmaster
description: Caches on Kubernetes whose members are replaced before they are removed.
type: application
version: 0.5.0
appVersion: 0.5.0
kubeVersion: ">=1.31.0-0"
home: https://github.com/ringmaster-cache/ringmaster
sources:
  - https://github.com/ringmaster-cache/ringmaster
keywords: [cache, redis, operator]
annotations:
  artifacthub.io/license: Apache-2.0
  artifacthub.io/operator: "true"
