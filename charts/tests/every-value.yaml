# Every value of the chart, each unlike its default. What is no switch can be found again in the manifests.
image:
  operator: {repository: registry.test/operator-image, tag: operator-tag, digest: "sha256:1111111111111111111111111111111111111111111111111111111111111111"}
  node: {repository: registry.test/node-image, tag: node-tag, digest: "sha256:2222222222222222222222222222222222222222222222222222222222222222"}
  pullPolicy: Always
  pullSecrets: [{name: registry-secret}]
replicaCount: 4
leaseSeconds: 47
watchNamespaces: [first-namespace, 9991103]
nameOverride: other-name
fullnameOverride: other-fullname
commonLabels: {common-label: common-value, cost-center: 4711}
crds: {install: true, keep: false}
deletionProtection: {enabled: true}
sidecarInjection: {enabled: true, image: "other-sidecar:1", resources: {limits: {cpu: 1}}}
rbac: {create: true, aggregate: true}
serviceAccount:
  create: true
  name: other-account
  annotations: {account-annotation: account-value}
log: ringmaster=debug
logFormat: json
resources: {requests: {cpu: 123m, memory: 77Mi}}
monitoring:
  enabled: true
  labels: {release: other-prometheus}
  alerts: true
  certificatePercentLeft: 5
  dashboard: true
metrics: {service: true}
podDisruptionBudget: {enabled: true, minAvailable: 51%, maxUnavailable: 1}
podLabels: {pod-label: pod-value, pod-number: 12}
podAnnotations: {pod-annotation: "true"}
priorityClassName: other-priority
nodeSelector: {node-label: node-value}
tolerations: [{key: toleration-key, operator: Exists}]
affinity:
  podAntiAffinity:
    requiredDuringSchedulingIgnoredDuringExecution:
      - {topologyKey: affinity-key, labelSelector: {matchLabels: {app.kubernetes.io/component: operator}}}
topologySpreadConstraints: [{maxSkew: 1, topologyKey: spread-key, whenUnsatisfiable: ScheduleAnyway}]
podSecurityContext: {runAsUser: 4321}
securityContext: {runAsGroup: 8765}
extraEnv: [{name: EXTRA_VARIABLE, value: extra-value}]
