{{- /* Lets whoever may view, edit or administer a namespace do the same with its CacheClusters, CacheBuckets and CacheBackups. */ -}}
{{- if ne (toString (.Values.rbac | default dict).aggregate) "false" }}
{{- $name := printf "%s-%s" .Release.Namespace (include "ringmaster.fullname" .) }}
{{- $labels := include "ringmaster.labels" . | fromYaml }}
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ printf "%s-view" $name | quote }}
  labels:
    {{- $reach := dict "rbac.authorization.k8s.io/aggregate-to-view" "true" }}
    {{- merge $reach $labels | toYaml | nindent 4 }}
rules:
  - apiGroups: [cache.ringmaster.dev]
    resources: [cacheclusters, cacheclusters/status, cacheclusters/scale, cachebuckets, cachebuckets/status, cachebackups, cachebackups/status]
    verbs: [get, list, watch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ printf "%s-edit" $name | quote }}
  labels:
    {{- $reach := dict "rbac.authorization.k8s.io/aggregate-to-edit" "true" "rbac.authorization.k8s.io/aggregate-to-admin" "true" }}
    {{- merge $reach $labels | toYaml | nindent 4 }}
rules:
  - apiGroups: [cache.ringmaster.dev]
    resources: [cacheclusters, cachebuckets, cachebackups]
    verbs: [create, update, patch, delete, deletecollection]
  - apiGroups: [cache.ringmaster.dev]
    resources: [cacheclusters/scale]
    verbs: [update, patch]
{{- end }}
