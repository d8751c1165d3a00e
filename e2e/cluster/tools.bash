# Owns the programs that are not Debian's: packages of conda-forge, and the newest Kubernetes, which is built from its Go
# module (tools/cluster/go.mod names the programs with `tool` directives, go.sum pins their content).
# Out: `link_clients`, `build_kubernetes`, and the folders that hold programs and files.
# shellcheck shell=bash
# shellcheck source=lib.bash
source "$(dirname "${BASH_SOURCE[0]}")/lib.bash"

kind_version=0.31.0

conda() { "$e2e/../ci/conda" "$@"; }

helm_dir() { conda kubernetes-helm 4.2.0; }

# module_dir MODULE[@VERSION]: where the Go module cache holds a module's files. The default version is that of tools/cluster.
module_dir() { go -C "$here/tools/cluster" mod download "$1" && go -C "$here/tools/cluster" list -m -f '{{.Dir}}' "$1"; }

kind_source() { module_dir "sigs.k8s.io/kind@v$kind_version"; }

# What a person or a test calls by name; the rest is called by its place.
link_clients() {
  local kind kubectl helm
  kind=$(conda kubernetes-kind "$kind_version")
  kubectl=$(conda kubernetes-client "${packaged_version#v}")
  helm=$(helm_dir)
  mkdir -p "$cache/bin"
  ln -sfn "$kind/kind" "$kubectl/kubectl" "$helm/helm" "$cache/bin/"
}

tool_build_flags() {
  local package=k8s.io/component-base/version
  local version=${kubernetes_version#v}
  local minor=${version#*.}
  # Without these a node reports itself as v0.0.0, which kubeadm refuses.
  local stamp="-X $package.gitVersion=$kubernetes_version -X $package.gitMajor=${version%%.*} -X $package.gitMinor=${minor%%.*}"
  # Nobody debugs these, and they seldom work hard: without what a debugger needs they are compiled in a seventh less time, and
  # without inlining in a fifth less again. The standard library, where the hot loops are, keeps it.
  printf '%s\n' -trimpath -buildvcs=false -mod=readonly "-gcflags=all=-dwarf=false -l" -gcflags=std=-dwarf=false -ldflags "-s -w $stamp"
}

# The folder with kubeadm, the kubelet and the programs of the control plane.
kubernetes_dir() {
  if [ "$kubernetes" = packaged ]; then
    conda kubernetes-server "${packaged_version#v}"
  else
    echo "$cache/tools/cluster-$({ go env GOVERSION GOARCH && tool_build_flags && cat "$here"/tools/cluster/go.*; } | short_hash)"
  fi
}

build_kubernetes() {
  local dir flags
  dir=$(kubernetes_dir)
  [ ! -d "$dir" ] || return 0
  step "building Kubernetes $kubernetes_version"
  mapfile -t flags < <(tool_build_flags)
  rm -rf "$dir.partial"
  mkdir -p "$dir.partial"
  # Memory for time: the compiler collects its garbage seldom.
  GOGC=400 CGO_ENABLED=0 quietly build-cluster nice -n 5 go -C "$here/tools/cluster" build "${flags[@]}" -o "$dir.partial/" tool
  mv "$dir.partial" "$dir"
  remove_other_versions "$cache/tools/cluster" "$dir"
}
