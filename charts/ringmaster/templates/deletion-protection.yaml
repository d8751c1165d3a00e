{{- /* Enforces spec.deletionProtection. A finalizer would not stop foreground or namespace deletion, and would outlive an uninstall. */ -}}
{{- if ne (toString (.Values.deletionProtection | default dict).enabled) "false" }}
{{- $name := printf "%s-%s" .Release.Namespace (include "ringmaster.fullname" .) }}
{{- $labels := include "ringmaster.labels" . }}
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: {{ printf "%s-protect-caches" $name | quote }}
  labels: {{- $labels | nindent 4 }}
spec:
  failurePolicy: Fail
  matchConstraints:
    resourceRules:
      - apiGroups: [cache.ringmaster.dev]
        apiVersions: ["*"]
        operations: [DELETE]
        resources: [cacheclusters, cachebuckets]
  validations:
    # A namespace whose deletion has begun must be able to finish.
    - expression: "!oldObject.?spec.?deletionProtection.orValue(false) || has(namespaceObject.metadata.deletionTimestamp)"
      messageExpression: "oldObject.metadata.name + ' has spec.deletionProtection: set it to false first'"
      reason: Forbidden
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: {{ printf "%s-protect-caches" $name | quote }}
  labels: {{- $labels | nindent 4 }}
spec:
  policyName: {{ printf "%s-protect-caches" $name | quote }}
  validationActions: [Deny]
---
# The API server evaluates this once for each CacheCluster in the namespace.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: {{ printf "%s-protect-namespaces" $name | quote }}
  labels: {{- $labels | nindent 4 }}
spec:
  # A missing CRD must not keep every namespace from being deleted.
  failurePolicy: Ignore
  paramKind:
    apiVersion: cache.ringmaster.dev/v1alpha1
    kind: CacheCluster
  matchConstraints:
    resourceRules:
      - apiGroups: [""]
        apiVersions: [v1]
        operations: [DELETE]
        resources: [namespaces]
  validations:
    - expression: >-
        !params.?spec.?deletionProtection.orValue(false) || params.metadata.namespace != oldObject.metadata.name
        || has(oldObject.metadata.deletionTimestamp)
      messageExpression: "'the CacheCluster ' + params.metadata.name + ' has spec.deletionProtection: set it to false first'"
      reason: Forbidden
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: {{ printf "%s-protect-namespaces" $name | quote }}
  labels: {{- $labels | nindent 4 }}
spec:
  policyName: {{ printf "%s-protect-namespaces" $name | quote }}
  validationActions: [Deny]
  paramRef:
    selector: {}
    parameterNotFoundAction: Allow
{{- end }}
