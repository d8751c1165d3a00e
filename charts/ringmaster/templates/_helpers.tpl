{{- /* The names of this release's objects. */ -}}
{{- define "ringmaster.fullname" -}}
{{- $name := include "ringmaster.text" (.Values.nameOverride | default .Chart.Name) }}
{{- if .Values.fullnameOverride }}{{ include "ringmaster.text" .Values.fullnameOverride | trunc 52 | trimSuffix "-" }}
{{- else if contains $name .Release.Name }}{{ .Release.Name | trunc 52 | trimSuffix "-" }}
{{- else }}{{ printf "%s-%s" .Release.Name $name | trunc 52 | trimSuffix "-" }}
{{- end }}
{{- end }}

{{- /* The Lease keeps its name when the objects are renamed: for a moment the former operator runs beside the new one. */ -}}
{{- define "ringmaster.lease" -}}
{{- if contains "ringmaster" .Release.Name }}{{ .Release.Name | trunc 52 | trimSuffix "-" }}
{{- else }}{{ printf "%s-ringmaster" .Release.Name | trunc 52 | trimSuffix "-" }}
{{- end }}
{{- end }}

{{- define "ringmaster.serviceAccount" -}}
{{- $create := ne (toString .Values.serviceAccount.create) "false" }}
{{- .Values.serviceAccount.name | default (ternary (include "ringmaster.fullname" .) "default" $create) }}
{{- end }}

{{- /* Which pods are the operator's. */ -}}
{{- define "ringmaster.selector" -}}
app.kubernetes.io/name: {{ include "ringmaster.text" (.Values.nameOverride | default .Chart.Name) | quote }}
app.kubernetes.io/component: operator
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{- define "ringmaster.labels" -}}
{{- $labels := include "ringmaster.selector" . | fromYaml }}
{{- $_ := set $labels "app.kubernetes.io/version" .Chart.AppVersion }}
{{- $_ := set $labels "app.kubernetes.io/managed-by" .Release.Service }}
{{- $_ := set $labels "helm.sh/chart" (printf "%s-%s" .Chart.Name .Chart.Version) }}
{{- merge $labels (include "ringmaster.texts" .Values.commonLabels | fromYaml) | toYaml }}
{{- end }}

{{- /* `repository:tag`, `repository@digest` or `repository:tag@digest`. */ -}}
{{- define "ringmaster.image" -}}
{{- $tag := include "ringmaster.text" (.image.tag | default "") }}
{{- if not (or $tag .image.digest) }}{{ $tag = .context.Chart.AppVersion }}{{ end }}
{{- .image.repository }}{{ with $tag }}:{{ . }}{{ end }}{{ with .image.digest }}@{{ . }}{{ end }}
{{- end }}

{{- /* The namespaces to look after, as a YAML list; none for all. */ -}}
{{- define "ringmaster.namespaces" -}}
{{- $namespaces := list }}
{{- range .Values.watchNamespaces }}
{{- with include "ringmaster.text" . }}{{ $namespaces = append $namespaces . }}{{ end }}
{{- end }}
{{- $namespaces | uniq | toYaml }}
{{- end }}

{{- /* A value as text. `4711` without quotes is a number for YAML, and Helm prints a large one as 9.991103e+06. */ -}}
{{- define "ringmaster.text" -}}
{{- if kindIs "string" . }}{{ . }}{{ else }}{{ toJson . }}{{ end }}
{{- end }}

{{- /* The same for each value of a map. */ -}}
{{- define "ringmaster.texts" -}}
{{- $texts := dict }}
{{- range $key, $value := . }}{{ $_ := set $texts $key (include "ringmaster.text" $value) }}{{ end }}
{{- toYaml $texts }}
{{- end }}

{{/* The user's tolerations, and a short one for each taint of a lost node that they do not cover. */}}
{{- define "ringmaster.tolerations" -}}
{{- $all := .Values.tolerations | default list }}
{{- range $key := list "node.kubernetes.io/not-ready" "node.kubernetes.io/unreachable" }}
{{- $covered := false }}
{{- range $.Values.tolerations }}
{{- if and (eq (.key | default $key) $key) (eq (.effect | default "NoExecute") "NoExecute") }}{{ $covered = true }}{{ end }}
{{- end }}
{{- if not $covered }}
{{- $all = append $all (dict "key" $key "operator" "Exists" "effect" "NoExecute" "tolerationSeconds" 30) }}
{{- end }}
{{- end }}
{{- toYaml $all }}
{{- end }}

{{/*
The user's affinity. By default the pods of one revision prefer different nodes and zones, so that they still fit on a
single node. Spread constraints would not do: the scheduler ignores all of them on nodes without a zone.
*/}}
{{- define "ringmaster.affinity" -}}
{{- $affinity := deepCopy (.Values.affinity | default dict) }}
{{- if not (hasKey $affinity "podAntiAffinity") }}
{{- $terms := list }}
{{- $selector := dict "matchLabels" (include "ringmaster.selector" . | fromYaml) }}
{{- range $key := list "kubernetes.io/hostname" "topology.kubernetes.io/zone" }}
{{- $term := dict "topologyKey" $key "labelSelector" $selector "matchLabelKeys" (list "pod-template-hash") }}
{{- $terms = append $terms (dict "weight" 100 "podAffinityTerm" $term) }}
{{- end }}
{{- $_ := set $affinity "podAntiAffinity" (dict "preferredDuringSchedulingIgnoredDuringExecution" $terms) }}
{{- end }}
{{- toYaml $affinity }}
{{- end }}
