#!/usr/bin/env bash
# Follows a guide of the book on real API servers, with Argo CD's manifests and components, Helm and the charts.
#
#   cargo build -p tiphys
#   hack/guides.sh target/debug first-cluster
#   hack/guides.sh target/debug direct-clusters
#
# The clusters have no nodes. After each block of the page, this script runs a process for each workload that has replicas. It
# needs a network namespace, because the principal listens on port 443. Blocks are marked as for hack/quick-start.sh.
set -euo pipefail
programs=$(cd "${1:?usage: hack/guides.sh FOLDER-OF-TIPHYS first-cluster|direct-clusters}" && pwd)
guide=${2:?name a guide: first-cluster or direct-clusters}
cd "$(dirname "${BASH_SOURCE[0]}")/.."

if [ -z "${GUIDES_ARGOCD:-}" ]; then
  # These may need the network.
  GUIDES_ARGOCD=$(hack/argocd.sh program)
  GUIDES_MANIFESTS=$(cd hack/argocd && go list -m -f '{{.Dir}}' github.com/argoproj/argo-cd/v3)/manifests
  hack/helm.sh version >/dev/null
  hack/kube.sh up --help >/dev/null 2>&1
  export GUIDES_ARGOCD GUIDES_MANIFESTS
  # shellcheck disable=SC2016  # $0 and $1 are the inner shell's.
  exec unshare --user --map-root-user --net bash -c \
    'ip link set lo up && exec hack/kube.sh up --clusters 2 --namespaces "" --authorization RBAC -- hack/guides.sh "$0" "$1"' \
    "$programs" "$guide"
fi

scratch=$(mktemp -d)
declare -A running lines
end() {
  local code=$?
  [ ${#running[@]} -eq 0 ] || kill "${running[@]}" 2>/dev/null || true
  wait
  [ $code -eq 0 ] || tail -n 15 "$scratch"/*/log >&2 || true
  rm -rf "$scratch"
}
trap end EXIT
export PATH=$programs:$PATH ARGOCD_AGENT_PRINCIPAL_CONTEXT=cluster-0 ARGOCD_AGENT_AGENT_CONTEXT=cluster-1
# shellcheck disable=SC2034  # The pages use them.
argocd=$GUIDES_MANIFESTS image=tiphys principal=localhost repository=file://$scratch/git secret=cluster-direct
helm() { hack/helm.sh "$@"; }
hub() { kubectl --context cluster-0 --namespace argocd "$@"; }

eventually() { # COMMAND...
  for _ in {1..120}; do
    "$@" >"$scratch/said" 2>&1 && cat "$scratch/said" && return
    sleep 1
  done
  echo "guides.sh: this failed 120 times: $*: $(cat "$scratch/said")" >&2
  exit 1
}

# Keeps a process running with this command line. Without one, ends it.
process() { # NAME CONTEXT [COMMAND...]
  local name=$1 context=$2 folder=$scratch/$1
  shift 2
  [ "${lines[$name]:-}" != "$*" ] || return 0
  if [ -n "${running[$name]:-}" ]; then
    kill "${running[$name]}" && wait "${running[$name]}" || true
    unset "running[$name]"
  fi
  lines[$name]=$*
  [ $# -gt 0 ] || return 0
  mkdir -p "$folder"/{ssh,own} && touch "$folder/ssh/ssh_known_hosts"
  kubectl config view --raw --minify --context "$context" >"$folder/kubeconfig"
  HOME=$folder TMPDIR=$folder KUBECONFIG=$folder/kubeconfig ARGOCD_FAKE_IN_CLUSTER=true ARGOCD_GPG_ENABLED=false \
    ARGOCD_ASK_PASS_SOCK=$folder/ask.sock ARGOCD_SSH_DATA_PATH=$folder/ssh ARGOCD_TLS_DATA_PATH=$folder/own \
    ARGOCD_APP_CONF_PATH=$folder/own ARGOCD_PLUGINSOCKFILEPATH=$folder/own "$@" >>"$folder/log" 2>&1 &
  running[$name]=$!
}

run_workloads() {
  local side workloads options
  for side in 0 1; do
    workloads=$(kubectl --context cluster-$side --namespace argocd get deployments,statefulsets \
      --output 'jsonpath={.items[?(@.spec.replicas>0)].metadata.name}')
    workload() { # NAME COMMAND...
      [[ " $workloads " = *" $1 "* ]] || set -- "$1"
      process "$1-$side" cluster-$side "${@:2}"
    }
    component() { workload "$1" "$GUIDES_ARGOCD" "$@"; }
    local redis=127.0.0.1:7${side}00 repo=127.0.0.1:7${side}01
    workload argocd-redis "$GUIDES_ARGOCD" redis $redis
    component argocd-repo-server --port=7${side}01 --disable-tls --metrics-port=7${side}02 --redis=$redis
    options=(--namespace=argocd "--repo-server=$repo" --repo-server-plaintext "--redis=$redis")
    component argocd-application-controller "${options[@]}" --metrics-port=7${side}03
    component argocd-server "${options[@]}" --port=7${side}04 --metrics-port=7${side}05 --insecure
    component argocd-applicationset-controller --namespace=argocd --argocd-repo-server=$repo --repo-server-plaintext \
      --metrics-addr=:7${side}06 --probe-addr=:7${side}07 --webhook-addr=:7${side}08
    local part=principal own=(--listen-port=443 "--redis-server-address=$redis")
    [ $side = 0 ] || part=agent own=("--redis-addr=$redis")
    [[ $workloads = *argocd-agent-$part* ]] || continue
    mapfile -t options < <(tiphys config show $part --output json 2>/dev/null | jq -r '.[] | "--\(.option)=\(.value)"')
    workload argocd-agent-$part tiphys $part "${options[@]}" "${own[@]}"
  done
}

# Runs the blocks under those headings of a page that match.
follow() { # PAGE PATTERN
  local block blocks
  blocks=$(mktemp -d -p "$scratch")
  awk -v folder="$blocks" -v headings="^## $2" '
    /^## / { inside = ($0 ~ headings) }
    !inside { next }
    /^<!-- (until|elsewhere) -->$/ { kind = $2; next }
    /^```sh$/ { file = sprintf("%s/%02d-%s", folder, ++blocks, kind ? kind : "once"); kind = ""; writing = 1; next }
    /^```$/ { writing = 0; next }
    writing { print > file }
  ' "docs/src/$1.md"
  for block in "$blocks"/*; do
    cat "$block" >&2
    case $block in
      *-elsewhere) ;;
      *-until) eventually bash -eu "$block" ;;
      *)
        eval "$(cat "$block")"
        run_workloads
        ;;
    esac
  done
}

commit() { # MESSAGE
  mkdir -p "$scratch/git/guestbook"
  kubectl create deployment guestbook --image guestbook --dry-run=client --output json >"$scratch/git/guestbook/deployment.json"
  kubectl create configmap guestbook --from-literal "message=$1" --dry-run=client --output json >"$scratch/git/guestbook/settings.json"
  git -C "$scratch/git" add --all
  git -C "$scratch/git" -c user.name=a -c user.email=a@example.com commit --quiet --message "$1"
}

is_deployed() { # MESSAGE NAMESPACE...
  for namespace in "${@:2}"; do
    [ "$(kubectl --context cluster-1 --namespace "$namespace" get configmap guestbook --output 'jsonpath={.data.message}')" = "$1" ] || return
  done
}

first_cluster() {
  follow first-cluster '[0-9]'
  is_deployed first guestbook
}

# An Application by the cluster's URL and one from an ApplicationSet. Both prune, and delete their workloads with them.
manage_directly() {
  local access spec='"project": "default", "source": {"repoURL": "'$repository'", "path": "guestbook"},
    "syncPolicy": {"automated": {"prune": true, "selfHeal": true}, "syncOptions": ["CreateNamespace=true"]}'
  follow first-cluster '1\.'
  hub scale statefulset argocd-application-controller --replicas 1
  run_workloads
  eventually hub get appproject default
  kubectl --context cluster-1 --namespace kube-system create serviceaccount argocd-manager
  kubectl --context cluster-1 create clusterrolebinding argocd-manager --clusterrole cluster-admin --serviceaccount kube-system:argocd-manager
  access=$(kubectl config view --flatten --minify --context cluster-1 --output json | jq '.clusters[0].cluster')
  hub create secret generic $secret --from-literal name=production --from-literal "server=$(jq -r .server <<<"$access")" \
    --from-literal "config=$(jq --arg token "$(kubectl --context cluster-1 --namespace kube-system create token argocd-manager)" \
      '{bearerToken: $token, tlsClientConfig: {caData: ."certificate-authority-data"}}' <<<"$access")"
  hub label secret $secret argocd.argoproj.io/secret-type=cluster env=production
  hub apply --filename - <<JSON
{"apiVersion": "argoproj.io/v1alpha1", "kind": "Application",
 "metadata": {"name": "single", "finalizers": ["resources-finalizer.argocd.argoproj.io"]},
 "spec": {$spec, "destination": {"server": $(jq .server <<<"$access"), "namespace": "single"}}}
{"apiVersion": "argoproj.io/v1alpha1", "kind": "ApplicationSet", "metadata": {"name": "set"},
 "spec": {"generators": [{"clusters": {"selector": {"matchLabels": {"env": "production"}}}}],
  "template": {"metadata": {"name": "set-{{name}}"}, "spec": {$spec, "destination": {"server": "{{server}}", "namespace": "set"}}}}}
JSON
  eventually is_deployed first single set
  eventually hub wait applications --all --for 'jsonpath={.status.operationState.phase}=Succeeded' --timeout 0
}

direct_clusters() {
  workloads() {
    kubectl --context cluster-1 get deployments,configmaps --all-namespaces --field-selector metadata.name=guestbook \
      --output 'jsonpath={range .items[*]}{.metadata.uid}{.metadata.deletionTimestamp}{"\n"}{end}'
  }
  manage_directly
  workloads >"$scratch/before"
  [ "$(wc -l <"$scratch/before")" -eq 4 ]
  follow first-cluster '[23]\.'
  follow direct-clusters '[0-9]'
  kubectl --context cluster-1 delete clusterrolebinding argocd-manager
  commit second
  hub annotate applications --all argocd.argoproj.io/refresh=normal
  eventually is_deployed second single set
  eventually hub wait applications --all --for "jsonpath={.status.sync.revision}=$(git -C "$scratch/git" rev-parse HEAD)" --timeout 0
  workloads | diff "$scratch/before" -

  # The cluster goes on alone, whatever is deleted at the control plane.
  tiphys agent delete edge-1 --yes
  hub delete applicationsets,applications --all --wait=false
  commit third
  kubectl --context cluster-1 --namespace argocd annotate applications --all argocd.argoproj.io/refresh=normal
  eventually is_deployed third single set
  workloads | diff "$scratch/before" -
}

git init --quiet --initial-branch main "$scratch/git"
commit first
"${guide//-/_}"
echo "guides.sh: $guide ok, after ${SECONDS}s"
