{{- /* What the operator may do: exactly the verbs that it uses. Secrets can be read by name only: it lists none. */ -}}
{{- $name := include "ringmaster.fullname" . -}}
{{- $labels := include "ringmaster.labels" . -}}
{{- $account := include "ringmaster.serviceAccount" . -}}
{{- $namespaces := include "ringmaster.namespaces" . | fromYamlArray -}}
{{- if ne (toString .Values.serviceAccount.create) "false" }}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ $account | quote }}
  labels: {{- $labels | nindent 4 }}
  {{- with .Values.serviceAccount.annotations }}
  annotations: {{- include "ringmaster.texts" . | nindent 4 }}
  {{- end }}
{{- end }}
{{- if ne (toString (.Values.rbac | default dict).create) "false" }}
---
# Nodes belong to no namespace.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ printf "%s-%s-nodes" .Release.Namespace $name | quote }}
  labels: {{- $labels | nindent 4 }}
rules:
  - apiGroups: [""]
    resources: [nodes]
    verbs: [list, watch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: {{ printf "%s-%s-nodes" .Release.Namespace $name | quote }}
  labels: {{- $labels | nindent 4 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: {{ printf "%s-%s-nodes" .Release.Namespace $name | quote }}
subjects:
  - kind: ServiceAccount
    name: {{ $account | quote }}
    namespace: {{ .Release.Namespace | quote }}
{{- /* One Role in each namespace that is looked after, or one ClusterRole for all. */}}
{{- range $namespace := $namespaces | default (list "") }}
{{- $role := ternary (printf "%s-clusters" $name) (printf "%s-%s-clusters" $.Release.Namespace $name) (ne $namespace "") }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: {{ ternary "Role" "ClusterRole" (ne $namespace "") }}
metadata:
  name: {{ $role | quote }}
  {{- with $namespace }}
  namespace: {{ . | quote }}
  {{- end }}
  labels: {{- $labels | nindent 4 }}
rules:
  - apiGroups: [cache.ringmaster.dev]
    resources: [cacheclusters]
    verbs: [get, list, watch]
  - apiGroups: [cache.ringmaster.dev]
    resources: [cacheclusters/status]
    verbs: [patch]
  - apiGroups: [cache.ringmaster.dev]
    resources: [cachebuckets]
    verbs: [list, watch]
  - apiGroups: [cache.ringmaster.dev]
    resources: [cachebuckets/status, cachebackups/status]
    verbs: [patch]
  # A schedule creates them, and deletes those that it keeps no longer.
  - apiGroups: [cache.ringmaster.dev]
    resources: [cachebackups]
    verbs: [list, watch, create, delete]
  - apiGroups: [batch]
    resources: [jobs]
    verbs: [get, list, create, delete]
  # What blocks its owner's deletion needs a right to say so.
  - apiGroups: [cache.ringmaster.dev]
    resources: [cacheclusters/finalizers]
    verbs: [update]
  - apiGroups: [apps]
    resources: [statefulsets]
    verbs: [get, list, watch, create, patch, delete]
  - apiGroups: [""]
    resources: [pods/resize]
    verbs: [patch]
  # The operator marks the pod of a lost copy as not ready, before Kubernetes notices its node.
  - apiGroups: [""]
    resources: [pods/status]
    verbs: [patch]
  # The operator deletes a pod only to free its room for a spare, or when its ring is lost.
  - apiGroups: [""]
    resources: [pods]
    verbs: [list, watch, delete]
  - apiGroups: [""]
    resources: [limitranges]
    verbs: [list]
  - apiGroups: [""]
    resources: [services]
    verbs: [get, list, watch, create, patch, delete]
  # StatefulSets make the claims. The operator grows them, and deletes those of members that were replaced.
  - apiGroups: [""]
    resources: [persistentvolumeclaims]
    verbs: [list, patch, delete]
  - apiGroups: [networking.k8s.io]
    resources: [networkpolicies]
    verbs: [get, create, patch, delete]
  - apiGroups: [policy]
    resources: [poddisruptionbudgets]
    verbs: [get, list, watch, create, patch, delete]
  # The operator updates only the connection Secrets that it created.
  - apiGroups: [""]
    resources: [secrets]
    verbs: [get, create, update]
  - apiGroups: [events.k8s.io]
    resources: [events]
    verbs: [create, patch]
  # Why a pod is refused, and whether an autoscaler starts a node for one, stands in events alone.
  - apiGroups: [""]
    resources: [events]
    verbs: [list]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: {{ ternary "RoleBinding" "ClusterRoleBinding" (ne $namespace "") }}
metadata:
  name: {{ $role | quote }}
  {{- with $namespace }}
  namespace: {{ . | quote }}
  {{- end }}
  labels: {{- $labels | nindent 4 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: {{ ternary "Role" "ClusterRole" (ne $namespace "") }}
  name: {{ $role | quote }}
subjects:
  - kind: ServiceAccount
    name: {{ $account | quote }}
    namespace: {{ $.Release.Namespace | quote }}
{{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ printf "%s-lease" $name | quote }}
  labels: {{- $labels | nindent 4 }}
rules:
  - apiGroups: [coordination.k8s.io]
    resources: [leases]
    verbs: [create]
  - apiGroups: [coordination.k8s.io]
    resources: [leases]
    resourceNames: [{{ include "ringmaster.lease" . | quote }}]
    verbs: [get, update]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ printf "%s-lease" $name | quote }}
  labels: {{- $labels | nindent 4 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: {{ printf "%s-lease" $name | quote }}
subjects:
  - kind: ServiceAccount
    name: {{ $account | quote }}
    namespace: {{ .Release.Namespace | quote }}
{{- end }}
