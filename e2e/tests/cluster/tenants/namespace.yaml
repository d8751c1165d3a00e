# What whoever runs the Kubernetes gives a team: a namespace with a quota, `edit` rights there, and a rule for its pods.
apiVersion: v1
kind: Namespace
metadata:
  name: ringmaster-e2e-team
  labels: { pod-security.kubernetes.io/enforce: restricted, e2e.ringmaster.dev/team: shop }
---
# For a shard with two copies of 64Mi, as docs/operate/sizing.md reckons it: two members, a witness, and five more pods while all are replaced.
apiVersion: v1
kind: ResourceQuota
metadata:
  name: team
  namespace: ringmaster-e2e-team
spec:
  hard: { pods: "8", requests.memory: 3056Mi, limits.memory: 3056Mi }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: team
  namespace: ringmaster-e2e-team
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: edit }
subjects:
  - { apiGroup: rbac.authorization.k8s.io, kind: User, name: dev }
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: ringmaster-e2e-team-label
spec:
  failurePolicy: Fail
  matchConstraints:
    namespaceSelector: { matchLabels: { e2e.ringmaster.dev/team: shop } }
    resourceRules:
      - { apiGroups: [""], apiVersions: [v1], operations: [CREATE], resources: [pods] }
  validations:
    - expression: "has(object.metadata.labels) && 'team' in object.metadata.labels"
      message: every pod needs the label team
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: ringmaster-e2e-team-label
spec:
  policyName: ringmaster-e2e-team-label
  validationActions: [Deny]
