{{- /* How Prometheus finds the operator and the members of every cluster, what it warns of, and what Grafana shows. */ -}}
{{- $name := include "ringmaster.fullname" . }}
{{- $labels := include "ringmaster.labels" . }}
{{- $monitoring := .Values.monitoring | default dict }}
{{- /* By these labels a Prometheus Operator or Grafana picks what it reads. */ -}}
{{- $found := merge (include "ringmaster.texts" $monitoring.labels | fromYaml) ($labels | fromYaml) | toYaml }}
{{- $namespaces := include "ringmaster.namespaces" . | fromYamlArray }}
{{- if or $monitoring.enabled (.Values.metrics | default dict).service }}
apiVersion: v1
kind: Service
metadata:
  name: {{ printf "%s-metrics" $name | quote }}
  labels: {{- $labels | nindent 4 }}
spec:
  selector: {{- include "ringmaster.selector" . | nindent 4 }}
  ports:
    - name: http
      port: 8080
      targetPort: http
{{- end }}
{{- if $monitoring.enabled }}
---
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ $name | quote }}
  labels: {{- $found | nindent 4 }}
spec:
  selector:
    matchLabels: {{- include "ringmaster.selector" . | nindent 6 }}
  endpoints:
    - port: http
      # A series about a cluster names the cluster's namespace, not the operator's.
      honorLabels: true
---
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ printf "%s-members" $name | quote }}
  labels: {{- $found | nindent 4 }}
spec:
  namespaceSelector:
    {{- if $namespaces }}
    matchNames: {{- toYaml $namespaces | nindent 6 }}
    {{- else }}
    any: true
    {{- end }}
  selector:
    matchLabels:
      app.kubernetes.io/name: ringmaster
      app.kubernetes.io/component: cache
  podMetricsEndpoints:
    - port: http
      relabelings:
        - sourceLabels: [__meta_kubernetes_pod_label_app_kubernetes_io_instance]
          targetLabel: cachecluster
        - sourceLabels: [__meta_kubernetes_pod_label_ringmaster_dev_shard]
          targetLabel: shard
{{- if ne (toString $monitoring.alerts) "false" }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ $name | quote }}
  labels: {{- $found | nindent 4 }}
spec:
  {{- $operator := printf "namespace=%q, service=\"%s-metrics\"" .Release.Namespace $name }}
  {{- $left := printf "< %v / 100" ($monitoring.certificatePercentLeft | default 10) }}
  {{- .Files.Get "files/alerts.yaml" | replace "OPERATOR" $operator | replace "< 10 / 100" $left | nindent 2 }}
{{- end }}
{{- if ne (toString $monitoring.dashboard) "false" }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ printf "%s-dashboard" $name | quote }}
  labels:
    # By this one the sidecar of Grafana's chart finds dashboards.
    grafana_dashboard: "1"
    {{- $found | nindent 4 }}
data:
  ringmaster.json: |
    {{- .Files.Get "files/dashboard.json" | nindent 4 }}
{{- end }}
{{- end }}
