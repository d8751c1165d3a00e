{{- /* Gives labelled pods the container that `kubectl ringmaster sidecar` prints (operator/plan/src/sidecar.rs). */ -}}
{{- define "ringmaster.labelledPods" -}}
resourceRules:
  - {apiGroups: [""], apiVersions: [v1], operations: [CREATE], resources: [pods]}
objectSelector:
  matchExpressions:
    - {key: ringmaster.dev/sidecar, operator: Exists}
{{- with include "ringmaster.namespaces" . | fromYamlArray }}
namespaceSelector:
  matchExpressions:
    - {key: kubernetes.io/metadata.name, operator: In, values: {{ toJson . }}}
{{- end }}
{{- end }}
{{- $values := .Values.sidecarInjection | default dict }}
{{- if eq (toString $values.enabled) "true" }}
{{- $name := printf "%s-%s-sidecar" .Release.Namespace (include "ringmaster.fullname" .) }}
{{- $labels := include "ringmaster.labels" . }}
{{- $image := $values.image | default (include "ringmaster.image" (dict "image" .Values.image.node "context" .)) }}
{{- $resources := dict "requests" (dict "cpu" "50m" "memory" "16Mi") "limits" (dict "memory" "256Mi") }}
{{- range $kind, $amounts := $values.resources }}
{{- range $resource, $amount := $amounts }}
{{- $_ := set (get $resources $kind) $resource (toString $amount) }}
{{- end }}
{{- end }}
{{- $version := "admissionregistration.k8s.io/v1" }}
{{- $beta := "admissionregistration.k8s.io/v1beta1" }}
{{- if and (.Capabilities.APIVersions.Has (printf "%s/MutatingAdmissionPolicy" $beta)) (not (.Capabilities.APIVersions.Has (printf "%s/MutatingAdmissionPolicy" $version))) }}
{{- $version = $beta }}
{{- end }}
apiVersion: {{ $version }}
kind: MutatingAdmissionPolicy
metadata:
  name: {{ $name | quote }}
  labels: {{- $labels | nindent 4 }}
spec:
  # Without its sidecar, a pod that connects to localhost would not work.
  failurePolicy: Fail
  reinvocationPolicy: Never
  matchConstraints: {{- include "ringmaster.labelledPods" . | nindent 4 }}
  matchConditions:
    - name: has-no-sidecar
      expression: "!object.spec.?initContainers.orValue([]).exists(container, container.name == 'ringmaster')"
  variables:
    - name: host
      expression: object.metadata.labels['ringmaster.dev/sidecar'] + '.' + request.namespace + '.svc'
    - name: secret
      expression: object.metadata.?annotations[?'ringmaster.dev/sidecar-tls-secret'].orValue('')
  mutations:
    # The sidecar comes first, so that other init containers can use the cache.
    - patchType: JSONPatch
      jsonPatch:
        expression: |
          (has(object.spec.initContainers) ? [] : [JSONPatch{op: 'add', path: '/spec/initContainers', value: []}]) +
          [JSONPatch{op: 'add', path: '/spec/initContainers/0', value: Object.spec.initContainers{
            name: 'ringmaster',
            image: {{ toJson $image }},
            restartPolicy: 'Always',
            args: ['sidecar'] + ['6379', '6378', '11211'].map(port, variables.host + ':' + port),
            ports: [Object.spec.initContainers.ports{name: 'ringmaster', containerPort: 9378}],
            startupProbe: Object.spec.initContainers.startupProbe{
              exec: Object.spec.initContainers.startupProbe.exec{command: ['/ringmaster-node', 'health', '--http-port', '9378']},
              timeoutSeconds: 5,
              periodSeconds: 1,
              failureThreshold: 60
            },
            resources: Object.spec.initContainers.resources{
              requests: {{ toJson $resources.requests }},
              limits: {{ toJson $resources.limits }}
            },
            securityContext: Object.spec.initContainers.securityContext{
              allowPrivilegeEscalation: false,
              readOnlyRootFilesystem: true,
              runAsNonRoot: true,
              capabilities: Object.spec.initContainers.securityContext.capabilities{drop: ['ALL']},
              seccompProfile: Object.spec.initContainers.securityContext.seccompProfile{type: 'RuntimeDefault'}
            }
          }}]
    # The sidecar would inherit root from the pod, and the kubelet would refuse to start it.
    - patchType: JSONPatch
      jsonPatch:
        expression: |
          object.spec.?securityContext.?runAsUser.orValue(-1) != 0 ? [] :
          [JSONPatch{op: 'add', path: '/spec/initContainers/0/securityContext/runAsUser', value: 65532}]
    - patchType: JSONPatch
      jsonPatch:
        expression: |
          variables.secret == '' ? [] :
          (has(object.spec.volumes) ? [] : [JSONPatch{op: 'add', path: '/spec/volumes', value: []}]) + [
            JSONPatch{op: 'add', path: '/spec/initContainers/0/args/1', value: '--tls=/etc/ringmaster/tls'},
            JSONPatch{op: 'add', path: '/spec/initContainers/0/volumeMounts', value: [{'name': 'ringmaster', 'mountPath': '/etc/ringmaster/tls'}]},
            JSONPatch{op: 'add', path: '/spec/volumes/-', value: Object.spec.volumes{
              name: 'ringmaster',
              secret: Object.spec.volumes.secret{secretName: variables.secret}
            }}
          ]
---
apiVersion: {{ $version }}
kind: MutatingAdmissionPolicyBinding
metadata:
  name: {{ $name | quote }}
  labels: {{- $labels | nindent 4 }}
spec:
  policyName: {{ $name | quote }}
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: {{ $name | quote }}
  labels: {{- $labels | nindent 4 }}
spec:
  matchConstraints: {{- include "ringmaster.labelledPods" . | nindent 4 }}
  validations:
    - expression: "!object.spec.?hostNetwork.orValue(false)"
      message: >-
        a pod with hostNetwork gets no sidecar, because every process on its node could use it: remove the label
        ringmaster.dev/sidecar, and connect to the cache's Service
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: {{ $name | quote }}
  labels: {{- $labels | nindent 4 }}
spec:
  policyName: {{ $name | quote }}
  validationActions: [Deny]
{{- end }}
