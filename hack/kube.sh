#!/usr/bin/env bash
# Runs a command beside throw-away Kubernetes clusters with RBAC, and exits with its code.
#
#   hack/kube.sh up [OPTIONS] -- COMMAND...
#
#   --clusters N       contexts cluster-0, cluster-1 and so on (default: 1)
#   --crds DIRECTORY   creates these CRDs in each cluster; argocd stands for those of Argo CD's release
#   --namespaces LIST  creates these namespaces, separated by commas (default: argocd)
#   --nodes DIRECTORY  gives each cluster its controllers and a node with the images DIRECTORY/*.tar
#
# COMMAND gets KUBECONFIG and TIPHYS_TEST_KUBECONFIG. Without --nodes a cluster is an etcd and a kube-apiserver on loopback. Nodes
# are those of hack/kube/node.sh, which needs root and cgroups v1, or with NODES=kind those of kind.
set -euo pipefail
hack=$(dirname "$(realpath "$0")")
source "$hack/tools.sh"
source "$hack/kube/control-plane.sh"
source "$hack/kube/node.sh"

usage() { sed -n '2,/^set/s/^# \?//p' "$0" >&2 && exit 2; }
line=("$@") clusters=1 crds='' namespaces=argocd images=''
[ "${1:-}" = up ] || usage
shift
while [ "${1:-}" != -- ]; do
  [ $# -ge 2 ] || usage
  case $1 in
    --clusters) clusters=$2 ;;
    --crds) crds=$2 ;;
    --namespaces) namespaces=$2 ;;
    --nodes) images=$(realpath -e "$2") ;;
    *) usage ;;
  esac
  shift 2
done
shift
[[ $# -gt 0 && $clusters =~ ^[1-9][0-9]?$ ]] || usage
kind=${images:+${NODES:-own}}
[ "$kind" = kind ] || provide_etcd

# The outer call owns the directory and cleans up. With own nodes, the clusters run in an inner call, in new namespaces.
if [ -z "${KUBE_INNER:-}" ]; then
  KUBE_STATE=$(mktemp -d -t tiphys-kube-XXXXXX)
  end() {
    local code=$? n job
    # Without the shell's notes about killed jobs.
    { for job in $(jobs -p); do kill -KILL "$job" || true; done; wait; } 2>/dev/null
    [ "$kind" != own ] || remove_cgroups
    [ "$kind" != kind ] || for ((n = 0; n < clusters; n++)); do kind delete cluster --quiet --name "cluster-$n-$$"; done
    if [ $code -ne 0 ] && [ ! -e "$KUBE_STATE/up" ]; then tail -n 5 "$KUBE_STATE"/*/*.log >&2 || true; fi
    rm -rf "$KUBE_STATE"
  }
  trap end EXIT
  trap 'exit 143' TERM HUP INT
  if [ "$kind" = own ]; then
    check_machine
    KUBE_INNER=1 KUBE_STATE=$KUBE_STATE setpriv --pdeathsig KILL \
      unshare --net --mount --pid --ipc --fork --kill-child --mount-proc "$0" "${line[@]}" <&0 &
    wait $!
    exit
  fi
fi
unset KUBE_INNER

start_kind() { # NUMBER
  local name=cluster-$1-$$ archive
  kind create cluster --name "$name" --kubeconfig "$KUBECONFIG" --image kindest/node:v1.34.0 --wait 5m
  kubectl config rename-context "kind-$name" "cluster-$1"
  for archive in "$images"/*.tar; do kind load image-archive --name "$name" "$archive"; done
}

each() { # FUNCTION, called with the number of a cluster, in its directory and with its kubeconfig
  local n
  for ((n = 0; n < clusters; n++)); do
    mkdir -p "$KUBE_STATE/$n"
    pushd "$KUBE_STATE/$n" >/dev/null
    KUBECONFIG=$PWD/kubeconfig "$1" $n
    popd >/dev/null
  done
}

fill() {
  local namespace
  for namespace in ${namespaces//,/ }; do kubectl create namespace "$namespace"; done
  [ -n "$crds" ] || return 0
  kubectl apply --server-side --filename "$crds"
  # kubectl fails at once if a CRD has no conditions yet.
  await kubectl wait --for condition=Established --filename "$crds"
} >/dev/null

if [ "$crds" = argocd ]; then
  crds=$KUBE_STATE/crds
  mkdir "$crds"
  cp "$("$hack/argocd-manifests.sh")"/crds/*-crd.yaml "$crds"
fi
[ -z "$crds" ] || crds=$(realpath -e "$crds")
case $kind in
  '') each start_api_server; each await_api_server ;;
  own) create_network; each start_api_server; each await_api_server; each start_node; each await_node ;;
  kind) each start_kind ;;
  *) usage ;;
esac
each fill
export KUBECONFIG=$KUBE_STATE/kubeconfig TIPHYS_TEST_KUBECONFIG=$KUBE_STATE/kubeconfig
(umask 077 && KUBECONFIG=$(printf '%s:' "$KUBE_STATE"/*/kubeconfig) kubectl config view --flatten >"$KUBE_STATE/kubeconfig")
touch "$KUBE_STATE/up"
echo "kube.sh: $clusters ready after ${SECONDS}s" >&2
"$@"
