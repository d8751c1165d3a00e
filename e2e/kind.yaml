# The Kubernetes that the e2e tests run on: one control plane and four workers in three zones, small enough to idle on
# two cores. It fits both kind's public node image and the one that e2e/cluster assembles.
# Relative host paths are below the directory in which `kind create cluster` runs (e2e/cluster/up: its state folder).
apiVersion: kind.x-k8s.io/v1alpha4
kind: Cluster
name: ringmaster
networking:
  ipFamily: ipv4
  # The nftables mode needs a newer nft than Debian 12 has: with 1.0.6, deleting one Service breaks others.
  kubeProxyMode: iptables
nodes:
- role: control-plane
  extraMounts:
  - { hostPath: ./audit, containerPath: /audit }
- role: worker
  labels: { topology.kubernetes.io/zone: zone-1 }
  # The same files on each: a disk that follows its pod.
  extraMounts: &disks [{ hostPath: ./disks, containerPath: /disks }]
- role: worker
  labels: { topology.kubernetes.io/zone: zone-2 }
  extraMounts: *disks
- role: worker
  labels: { topology.kubernetes.io/zone: zone-3 }
  extraMounts: *disks
- role: worker
  labels: { topology.kubernetes.io/zone: zone-3 }
  extraMounts: *disks
kubeadmConfigPatches:
- |
  kind: ClusterConfiguration
  apiServer:
    extraArgs:
      audit-policy-file: /audit/policy.yaml
      audit-log-path: /audit/audit.log
      # One file for a whole run: a rotated one would be missing in a count.
      audit-log-maxsize: "4096"
      # For the injection of sidecars. It is off by default before Kubernetes 1.36.
      feature-gates: MutatingAdmissionPolicy=true
      runtime-config: admissionregistration.k8s.io/v1beta1=true
    extraVolumes:
    - { name: audit, hostPath: /audit, mountPath: /audit, pathType: Directory }
  controllerManager:
    extraArgs:
      leader-elect: "false"
      # A lost node is NotReady after this, not after 50 s.
      node-monitor-grace-period: 16s
      node-monitor-period: 2s
  scheduler:
    extraArgs:
      leader-elect: "false"
  etcd:
    local:
      extraArgs:
        # The cluster's data is not worth a disk's wait: it goes with the containers.
        unsafe-no-fsync: "true"
- |
  kind: KubeletConfiguration
  failCgroupV1: false
  # Heartbeats four times as fast as node-monitor-grace-period.
  nodeStatusUpdateFrequency: 4s
  nodeLeaseDurationSeconds: 16
  # Nothing here frees disk or measures it: every node has the machine's own disk.
  imageGCHighThresholdPercent: 100
  volumeStatsAggPeriod: -1s
