# Comments that start with `# --` become docs/reference/chart-values.md: run `just generate` after changing them.

image:
  operator:
    # -- The repository of the operator's image.
    repository: ghcr.io/ringmaster-cache/ringmaster
    # -- The tag of the operator's image. If both tag and digest are empty, the chart's `appVersion` is used.
    tag: ""
    # -- The digest of the operator's image, as `sha256:...`.
    digest: ""
  node:
    # -- The repository of the default node image, for new clusters that do not set `spec.image`. Existing clusters
    # keep their image.
    repository: ghcr.io/ringmaster-cache/ringmaster-node
    # -- The tag of the default node image. If both tag and digest are empty, the chart's `appVersion` is used.
    tag: ""
    # -- The digest of the default node image, as `sha256:...`.
    digest: ""
  # -- The pull policy of the operator's pod. Members always use `IfNotPresent`.
  pullPolicy: IfNotPresent
  # -- Pull secrets for the operator's pod, as `[{name: registry}]`. Members use `spec.imagePullSecrets` of their
  # CacheCluster, or the pull secrets of their ServiceAccount.
  pullSecrets: []

# -- The number of operator pods. One is the elected leader, and the others stand by.
replicaCount: 2

# -- How long a standby waits for a leader that has stopped renewing its Lease, in seconds. The leader needs answers from
# the API server within a third of this time.
leaseSeconds: 15

# -- The namespaces to watch. The operator gets a Role in each. If empty, it watches all namespaces with a ClusterRole.
# Two releases must not watch the same namespace.
watchNamespaces: []

# -- Replaces the chart name in object names. These start with the release name, followed by the chart name unless the
# release name contains it.
nameOverride: ""
# -- Replaces both the release name and the chart name in object names.
fullnameOverride: ""

# -- Labels for every object of this release.
commonLabels: {}

crds:
  # -- Install the CustomResourceDefinitions. They are cluster-scoped and only one Helm release can own them, so set
  # this to `false` in every additional release.
  install: true
  # -- Keep the CustomResourceDefinitions, and so every CacheCluster, when the release is uninstalled.
  keep: true

deletionProtection:
  # -- Install the ValidatingAdmissionPolicies that enforce `spec.deletionProtection`. They are cluster-scoped, and one
  # release's policies cover all namespaces.
  enabled: true

sidecarInjection:
  # -- Install a MutatingAdmissionPolicy that adds the sidecar to new pods with the label `ringmaster.dev/sidecar`, in the
  # watched namespaces. It needs Kubernetes 1.36, or 1.34 with that beta feature enabled.
  enabled: false
  # -- The image of injected sidecars. If empty, the default node image is used.
  image: ""
  # -- Their `requests` and `limits`. These replace or add to requests of 50m CPU and 16Mi, and a limit of 256Mi.
  resources: {}

rbac:
  # -- Create the operator's roles and bindings. With `false`, you must grant the permissions in `templates/rbac.yaml`.
  create: true
  # -- Extend Kubernetes' `view`, `edit` and `admin` roles to Ringmaster's resources.
  aggregate: true

serviceAccount:
  # -- Create the operator's ServiceAccount.
  create: true
  # -- The name of the ServiceAccount. If empty, it is named after the release, or is `default` when `create` is `false`.
  name: ""
  # -- Annotations for the ServiceAccount.
  annotations: {}

# -- The operator's log filter, for example `info` or `ringmaster=debug,info`.
log: info
# -- The log format, `text` or `json`. Members switch to it when they are next replaced.
logFormat: text

# -- The resource requests and limits of the operator's container.
resources:
  requests:
    cpu: 20m
    memory: 48Mi
  limits:
    memory: 256Mi

monitoring:
  # -- Create a ServiceMonitor for the operator and a PodMonitor for the members of all clusters. Requires the
  # Prometheus Operator.
  enabled: false
  # -- The labels by which your Prometheus selects these objects, for example `release: kube-prometheus-stack`.
  labels: {}
  # -- With `monitoring.enabled`, create a PrometheusRule with alerts. Each alert links to its runbook.
  alerts: true
  # -- CertificateExpires fires below this percentage of a certificate's lifetime. Keep it below the point of renewal.
  certificatePercentLeft: 10
  # -- With `monitoring.enabled`, create a ConfigMap with a dashboard for the sidecar of Grafana's chart to load.
  dashboard: true

metrics:
  # -- Create a Service for the operator's metrics even without `monitoring.enabled`.
  service: false

podDisruptionBudget:
  # -- Create a PodDisruptionBudget for the operator, so that drains evict one of its pods at a time.
  enabled: false
  # -- A number or a percentage. You can set `minAvailable` instead, which takes precedence.
  maxUnavailable: 1

# -- Extra labels for the operator's pod.
podLabels: {}
# -- Extra annotations for the operator's pod.
podAnnotations: {}
# -- The PriorityClass of the operator's pod.
priorityClassName: ""
# -- The node selector of the operator's pod.
nodeSelector: {}
# -- The tolerations of the operator's pod. Unless they say otherwise, it leaves a lost node after 30 seconds.
tolerations: []
# -- The affinity of the operator's pod. Without `podAntiAffinity`, its pods prefer different nodes and zones.
affinity: {}
# -- The topology spread constraints of the operator's pod.
topologySpreadConstraints: []
# -- Merged into the pod's security context, which sets a non-root user and the runtime's default seccomp profile.
podSecurityContext: {}
# -- Merged into the container's security context, which drops all capabilities, forbids privilege escalation and makes
# the root file system read-only.
securityContext: {}
# -- Extra environment variables for the operator, for example `RUST_BACKTRACE`.
extraEnv: []
