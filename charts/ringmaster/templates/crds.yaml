{{- if .Values.crds.install }}
{{- range $kind := list "cachecluster" "cachebucket" "cachebackup" }}
{{- $crd := $.Files.Get (printf "files/%s.yaml" $kind) | fromYaml }}
{{- if $.Values.crds.keep }}
{{- $_ := set $crd.metadata "annotations" (dict "helm.sh/resource-policy" "keep") }}
{{- end }}
{{- $_ := set $crd.metadata "labels" (include "ringmaster.labels" $ | fromYaml) }}
---
{{ $crd | toYaml }}
{{- end }}
{{- end }}
