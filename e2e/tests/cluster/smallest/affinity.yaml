# Like GKE Autopilot, this denies anti-affinity to a workload with little CPU: here, to the witness.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: ringmaster-e2e-smallest
spec:
  matchConstraints:
    objectSelector: { matchLabels: { app.kubernetes.io/instance: smallest, ringmaster.dev/shard: witness } }
    resourceRules:
      - { apiGroups: [apps], apiVersions: [v1], operations: [CREATE], resources: [statefulsets] }
  validations:
    - expression: "!has(object.spec.template.spec.affinity) || !has(object.spec.template.spec.affinity.podAntiAffinity)"
      message: too little CPU for pod anti affinity
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: ringmaster-e2e-smallest
spec:
  policyName: ringmaster-e2e-smallest
  validationActions: [Deny]
