{{- range $former, $name := dict "replicas" "replicaCount" "watchNamespace" "watchNamespaces" }}
{{- if not (kindIs "invalid" (index $.Values $former)) }}
{{- fail (printf "the value %s is now called %s: set that, and pass --set %s=null or remove it from your values" $former $name $former) }}
{{- end }}
{{- end }}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ include "ringmaster.fullname" . | quote }}
  labels: {{- include "ringmaster.labels" . | nindent 4 }}
spec:
  replicas: {{ int .Values.replicaCount }}
  selector:
    matchLabels: {{- include "ringmaster.selector" . | nindent 6 }}
  template:
    metadata:
      labels: {{- merge (include "ringmaster.labels" . | fromYaml) (include "ringmaster.texts" .Values.podLabels | fromYaml) | toYaml | nindent 8 }}
      {{- with .Values.podAnnotations }}
      annotations: {{- include "ringmaster.texts" . | nindent 8 }}
      {{- end }}
    spec:
      serviceAccountName: {{ include "ringmaster.serviceAccount" . | quote }}
      {{- with .Values.image.pullSecrets }}
      imagePullSecrets: {{- toYaml . | nindent 8 }}
      {{- end }}
      securityContext:
        {{- $own := dict "runAsNonRoot" true "seccompProfile" (dict "type" "RuntimeDefault") }}
        {{- merge (deepCopy (.Values.podSecurityContext | default dict)) $own | toYaml | nindent 8 }}
      containers:
        - name: operator
          image: {{ include "ringmaster.image" (dict "image" .Values.image.operator "context" .) | quote }}
          imagePullPolicy: {{ .Values.image.pullPolicy | quote }}
          args: [run]
          env:
            - name: POD_NAME
              valueFrom:
                fieldRef:
                  fieldPath: metadata.name
            - name: POD_NAMESPACE
              valueFrom:
                fieldRef:
                  fieldPath: metadata.namespace
            - name: RINGMASTER_LEASE
              value: {{ include "ringmaster.lease" . | quote }}
            {{- with .Values.leaseSeconds }}
            - name: RINGMASTER_LEASE_SECONDS
              value: {{ int . | quote }}
            {{- end }}
            - name: RINGMASTER_OPERATOR_IMAGE
              value: {{ include "ringmaster.image" (dict "image" .Values.image.operator "context" .) | quote }}
            - name: RINGMASTER_NODE_IMAGE
              value: {{ include "ringmaster.image" (dict "image" .Values.image.node "context" .) | quote }}
            {{- with include "ringmaster.namespaces" . | fromYamlArray }}
            - name: RINGMASTER_NAMESPACE
              value: {{ join "," . | quote }}
            {{- end }}
            - name: RINGMASTER_LOG
              value: {{ .Values.log | quote }}
            {{- with .Values.logFormat }}
            - name: RINGMASTER_LOG_FORMAT
              value: {{ . | quote }}
            {{- end }}
            {{- with .Values.extraEnv }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          ports:
            - name: http
              containerPort: 8080
              protocol: TCP
          livenessProbe:
            httpGet:
              path: /livez
              port: http
            periodSeconds: 10
            timeoutSeconds: 5
          readinessProbe:
            httpGet:
              path: /readyz
              port: http
            periodSeconds: 2
          resources: {{- toYaml .Values.resources | nindent 12 }}
          securityContext:
            {{- $own := dict "allowPrivilegeEscalation" false "readOnlyRootFilesystem" true "runAsNonRoot" true }}
            {{- $_ := set $own "capabilities" (dict "drop" (list "ALL")) }}
            {{- merge (deepCopy (.Values.securityContext | default dict)) $own | toYaml | nindent 12 }}
      tolerations: {{- include "ringmaster.tolerations" . | nindent 8 }}
      affinity: {{- include "ringmaster.affinity" . | nindent 8 }}
      {{- /* Passed on as they are. */}}
      {{- range $field := list "nodeSelector" "topologySpreadConstraints" "priorityClassName" }}
      {{- with index $.Values $field }}
      {{ $field }}: {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- end }}
