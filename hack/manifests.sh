#!/usr/bin/env bash
# Renders and checks the manifests. The charts are written by hand; the kustomize bases are rendered from them.
#
#   hack/manifests.sh write    renders manifests/kustomize from the charts, with each folder's values.yaml, and copies
#                              manifests/crds into the agent's chart
#   hack/manifests.sh check    checks that the rendered files are up to date, that the charts refuse wrong values, that
#                              Tiphys and Argo CD reach each other, and that the API server of $KUBECONFIG accepts all
#                              objects, with restricted pods
#
# `make api-servers` runs the check.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
source hack/tools.sh
charts=manifests/helm
beside_principal=$charts/tiphys-agent/ci/beside-principal.yaml

scratch=$(mktemp -d)
trap 'rm -rf "$scratch"' EXIT

fail() {
  echo "manifests: $*" >&2
  exit 1
}

# Renders the chart for a folder of manifests/kustomize, without the labels that name a Helm release.
render() { # FOLDER OUTPUT
  local folder=$1 chart only=()
  case $folder in
    *principal*) chart=tiphys-principal ;;
    *) chart=tiphys-agent ;;
  esac
  case $folder in
    */components/*namespace-creation) only=(--show-only templates/namespace-creation.yaml) ;;
    */components/*replicas) only=(--show-only templates/replicas.yaml) ;;
    */components/*second-site) only=(--show-only templates/second-site.yaml) ;;
    */components/*runs) only=(--show-only templates/runs.yaml) ;;
    */components/*rollouts) only=(--show-only templates/rollouts.yaml) ;;
    */runner) only=(--show-only templates/runner.yaml) ;;
    */components/*resource-proxy*) only=(--show-only templates/resource-proxy.yaml) ;;
  esac
  {
    echo "# Rendered from $charts/$chart with the values.yaml beside: hack/manifests.sh write"
    helm template tiphys "$charts/$chart" --namespace argocd --values "$folder/values.yaml" \
      ${only[@]+"${only[@]}"} | grep -vE '^# Source:|^ *(helm.sh/chart|app.kubernetes.io/instance):' | cat -s
  } >"$2"
}

rendered() { # FOLDER: the file's name
  case $1 in
    */components/*) echo roles.yaml ;;
    *) echo install.yaml ;;
  esac
}

folders() { find manifests/kustomize -name values.yaml -printf '%h\n' | sort; }

# A chart cannot read files outside its directory. It installs no ApplicationSet controller, and so not that CRD.
copied_crds=(applications.yaml appprojects.yaml)
copy_crd() { # FILE
  echo "# Copied from manifests/crds: hack/manifests.sh write"
  cat "manifests/crds/$1"
}

write() {
  local folder file
  for file in "${copied_crds[@]}"; do copy_crd "$file" >"$charts/tiphys-agent/files/crds/$file"; done
  for folder in $(folders); do render "$folder" "$folder/$(rendered "$folder")"; done
}

check_rendered() {
  local folder file
  for file in "${copied_crds[@]}"; do
    copy_crd "$file" | diff -u "$charts/tiphys-agent/files/crds/$file" - >&2 || fail "the chart's $file is out of date: run hack/manifests.sh write"
  done
  for folder in $(folders); do
    file=$folder/$(rendered "$folder")
    render "$folder" "$scratch/rendered.yaml"
    diff -u "$file" "$scratch/rendered.yaml" >&2 || fail "$file is out of date: run hack/manifests.sh write"
  done
}

check_values() { # CHART
  local chart=$charts/$1 values expected said
  helm lint --strict --quiet "$chart" || fail "helm lint fails for $1 with its defaults"
  for values in "$chart"/ci/*.yaml; do
    helm lint --strict --quiet --namespace argocd --values "$values" "$chart" || fail "helm lint fails for $1 with $values"
    helm template tiphys "$chart" --namespace argocd --values "$values" >"$scratch/chart.yaml"
    # Comments in the values file list texts that the chart must render, and must not.
    while read -r expected; do
      grep -qF -- "$expected" "$scratch/chart.yaml" || fail "$1 with $values does not render $expected"
    done < <(sed -n 's/^# renders: //p' "$values")
    while read -r expected; do
      ! grep -qF -- "$expected" "$scratch/chart.yaml" || fail "$1 with $values renders $expected"
    done < <(sed -n 's/^# lacks: //p' "$values")
  done
  # The first line of each file has the expected error text.
  for values in "$chart"/ci/refused/*.yaml; do
    expected=$(sed -n '1s/^# //p' "$values")
    if said=$(helm template tiphys "$chart" --namespace argocd --values "$values" 2>&1 >"$scratch/taken.yaml"); then
      fail "$1 accepts $values, which is invalid"
    fi
    [[ $said == *"$expected"* ]] || fail "$1 refuses $values without the text \"$expected\": $said"
  done
}

# Kind, namespace and name of each object in the file.
objects() { # FILE
  kubectl label --local -f "$1" listed=yes -o jsonpath='{.kind} {.metadata.namespace}/{.metadata.name}{"\n"}' | sort
}

# The names of Helm's templates are global, so a chart can change another one of the same parent.
check_parent() {
  local parent=$scratch/parent
  mkdir -p "$parent/charts"
  cp -r "$charts"/tiphys-{principal,agent} "$parent/charts"
  echo '{apiVersion: v2, name: parent, version: 1.0.0}' >"$parent/Chart.yaml"
  sed 's/^/  /; 1i tiphys-agent:' "$beside_principal" >"$parent/values.yaml"
  helm template tiphys "$parent" --namespace argocd >"$scratch/together.yaml"
  helm template tiphys "$charts/tiphys-principal" --namespace argocd >"$scratch/apart.yaml"
  helm template tiphys "$charts/tiphys-agent" --namespace argocd --values "$beside_principal" >>"$scratch/apart.yaml"
  diff <(grep -v '^# Source:\|^$' "$scratch/apart.yaml" | sort) <(grep -v '^# Source:\|^$' "$scratch/together.yaml" | sort) >&2 ||
    fail "the charts render other lines in one parent chart"
}

# The manual's overlay for a second installation shares no object with the first, and keeps the names of Services.
check_second_installation() {
  local base overlay=$scratch/second shared
  mkdir "$overlay"
  for base in principal agent-managed-cluster-wide; do
    sed -n '/^# A second installation/,/^```/{/^```/!p}' docs/src/kustomize.md |
      sed "s|\[principal\]|[$(realpath --relative-to "$overlay" "manifests/kustomize/$base")]|" >"$overlay/kustomization.yaml"
    kubectl kustomize "$overlay" >"$scratch/built.yaml"
    objects "manifests/kustomize/$base/install.yaml" >"$scratch/first.txt"
    objects "$scratch/built.yaml" >"$scratch/second.txt"
    shared=$(comm -12 "$scratch/first.txt" "$scratch/second.txt")
    [ -z "$shared" ] || fail "a second $base shares $shared"
    diff <(sed -n 's|^Service .*/||p' "$scratch/first.txt") <(sed -n 's|^Service .*/||p' "$scratch/second.txt") >&2 ||
      fail "a second $base has other Services"
    shared=$(kubectl label --local -f "$scratch/built.yaml" listed=yes -o jsonpath='{.roleRef.kind} /{.roleRef.name}{"\n"}' |
      sort | comm -12 - "$scratch/first.txt")
    [ -z "$shared" ] || fail "a second $base is bound to the first one's $shared"
  done
}

# helm upgrade --reuse-values has no defaults for a section that the old release lacks. Such a chart renders the same objects.
check_reused_values() { # CHART
  local old=$scratch/old-$1 values
  cp -r "$charts/$1" "$old"
  sed -i -E '/^(host|argocd|catalog|bus|kafka|join|updateStrategy|ingress|tlsRoute|prometheusRule):/,/^$/d; /^  argocd(Redis|RepoServer):/d' "$old/values.yaml"
  for values in "$charts/$1"/ci/{all.yaml,catalog.yaml,argocd*.yaml}; do
    [ -e "$values" ] || continue
    helm template tiphys "$charts/$1" --values "$values" >"$scratch/new.yaml"
    helm template tiphys "$old" --values "$values" | diff "$scratch/new.yaml" - >&2 ||
      fail "$1 with $values needs the defaults of a newer section"
  done
}

# The default of an option.
default() { sed -n "s/^| \`--$1\` | [^|]* | \`\([^\`]*\)\` .*/\1/p" docs/src/options.md; }

# Connections that a workload cluster needs, and that must be refused there.
agent_connections() { # AGENT REDIS
  printf '%s\n' "allow $1 $2" "allow argocd-repo-server $2" "allow argocd-application-controller $2" "deny stranger $2" \
    "allow $1 outside:"{443,6443,"$site_port"} "deny $1 outside:22"
}

# The same for a control plane with an agent of its own.
principal_connections() { # PRINCIPAL AGENT REDIS
  local proxy redis_proxy=argocd-agent-redis-proxy:6379
  proxy=$(default resource-proxy-address)
  agent_connections "$2" "$3"
  # All three components use the proxy if redis.server names it.
  printf '%s\n' "allow $1 $3" "allow argocd-server $proxy" "allow argocd-"{server,repo-server,application-controller}" $redis_proxy" \
    "deny "{stranger,outside,"$2"}" "{"$proxy","$redis_proxy"} \
    "allow "{outside,"$2"}" $1:443" "allow outside $1:$site_port" "allow $1 outside:$site_port"
}

# Services and NetworkPolicies, together with those of Argo CD.
check_network() {
  local theirs ours names argocd redis site_port
  theirs=$(hack/argocd-manifests.sh)
  site_port=$(sed -n 's/^ *principal.ha-peer-address: .*://p' docs/src/standby.md | sort -u)
  reach() { "${CARGO_TARGET_DIR:-target}/debug/bench" network "$@" || fail "wrong connections with $*"; }

  cat manifests/kustomize/{principal,agent-managed}/install.yaml <(echo ---) manifests/network/argocd-redis.yaml >"$scratch/bases.yaml"
  helm template tiphys "$charts/tiphys-principal" --set fullnameOverride=hub >"$scratch/renamed.yaml"
  helm template tiphys "$charts/tiphys-agent" --values "$beside_principal" >>"$scratch/renamed.yaml"
  for ours in bases renamed; do
    [ $ours = bases ] && names=(argocd-agent-{principal,agent}) || names=(hub local)
    ours=$scratch/$ours.yaml redis=$(default redis-addr)
    agent_connections "${names[1]}" "$redis" | reach "$ours" "$theirs/core-install.yaml"
    for argocd in "$theirs/install.yaml" test/argo-helm.yaml; do
      principal_connections "${names[@]}" "$(default redis-server-address)" | reach "$ours" "$argocd"
    done
    for argocd in "$theirs/ha/install.yaml" test/argo-helm.yaml; do
      principal_connections "${names[@]}" argocd-redis-ha-haproxy:6379 | reach "$ours" "$argocd"
    done
    echo "allow renamed-server argocd-agent-redis-proxy:6379" | reach "$ours" test/argo-helm.yaml
  done

  for ours in principal agent; do
    helm template tiphys "$charts/tiphys-$ours" --values "$charts/tiphys-$ours/ci/without-git.yaml"
  done >"$scratch/without-git.yaml"
  printf '%s\n' "allow "{argocd-agent-principal,argocd-server}" argocd-repo-server:8081" "deny argocd-agent-agent argocd-repo-server:8081" \
    "allow argocd-application-controller argocd-agent-agent-repo-server:8081" \
    "deny "{stranger,outside,argocd-server}" argocd-agent-agent-repo-server:8081" |
    reach "$scratch/without-git.yaml" "$theirs/install.yaml" manifests/network/argocd-repo-server.yaml

  # The Argo CD of the agent's chart, with each choice of rendering.
  for ours in argocd argocd-without-git; do
    helm template tiphys "$charts/tiphys-agent" --values "$charts/tiphys-agent/ci/$ours.yaml" >"$scratch/$ours.yaml"
    agent_connections argocd-agent-agent "$(default redis-addr)" | reach "$scratch/$ours.yaml"
  done
  printf '%s\n' "allow argocd-application-controller argocd-repo-server:8081" \
    "deny "{stranger,outside,argocd-agent-agent}" argocd-repo-server:8081" "deny stranger argocd-metrics:8082" | reach "$scratch/argocd.yaml"
  printf '%s\n' "allow argocd-application-controller argocd-agent-agent-repo-server:8081" \
    "deny "{stranger,argocd-redis}" argocd-agent-agent-repo-server:8081" | reach "$scratch/argocd-without-git.yaml"

  # The operator's pods have only the label with their name, like those of the manifests, but it begins with that of the instance.
  sed -E 's/(name: )argocd-/\1openshift-gitops-/' "$theirs/install.yaml" >"$scratch/operator.yaml"
  helm template tiphys "$charts/tiphys-principal" --values "$charts/tiphys-principal/ci/openshift.yaml" \
    --set networkPolicy.argocdRepoServer=true,params.principal.repo-server-agents=edge-1 >"$scratch/openshift.yaml"
  helm template tiphys "$charts/tiphys-agent" --values "$charts/tiphys-agent/ci/openshift.yaml" >>"$scratch/openshift.yaml"
  printf '%s\n' "allow openshift-gitops-server argocd-agent-"{redis-proxy:6379,resource-proxy:9090} \
    "allow argocd-agent-"{principal,agent}" openshift-gitops-redis:6379" "allow argocd-agent-principal openshift-gitops-repo-server:8081" \
    "deny stranger "{argocd-agent-redis-proxy:6379,openshift-gitops-repo-server:8081} | reach "$scratch/openshift.yaml" "$scratch/operator.yaml"
}

# A real API server must accept all objects and their pods without a warning.
check_objects() { # NAME FILE
  local said pod pods
  said=$(kubectl apply --dry-run=server --validate=strict -f "$2" 2>&1 >"$scratch/applied.txt") || fail "$1: $said"
  [ -z "$said" ] || fail "$1: $said"
  pods=$(kubectl apply --dry-run=server -f "$2" --selector 'app.kubernetes.io/part-of in (argocd-agent, argocd)' -o json |
    jq --compact-output '.items[] | select(.kind == "Deployment" or .kind == "StatefulSet").spec.template.spec')
  [ -n "$pods" ] || fail "$1 has no Deployment"
  while read -r pod; do
    said=$(pod "$pod" 2>&1 >"$scratch/applied.txt") || fail "the pod of $1: $said"
    [ -z "$said" ] || fail "the pod of $1: $said"
    # Check the check: a pod that may run as root must be refused.
    if pod "${pod//'"runAsNonRoot":true'/'"runAsNonRoot":false'}" >"$scratch/applied.txt" 2>&1; then
      fail "the pod of $1 is accepted as root in a restricted namespace"
    fi
    grep -q 'violates PodSecurity "restricted' "$scratch/applied.txt" || fail "the pod of $1 as root: $(cat "$scratch/applied.txt")"
  done <<<"$pods"
}

pod() { # SPEC
  kubectl create --dry-run=server --validate=strict -f - <<<"{\"apiVersion\":\"v1\",\"kind\":\"Pod\",\"metadata\":{\"name\":\"tried\",\"namespace\":\"argocd\"},\"spec\":$1}"
}

# Creates a CRD without a schema in the place of another project's. Groups below k8s.io need the annotation.
stand_in() { # GROUP KIND
  local plural=${2,,}s
  kubectl apply -f - >"$scratch/applied.txt" <<END
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: $plural.$1, annotations: {api-approved.kubernetes.io: "unapproved, for a test"}}
spec:
  group: $1
  scope: Namespaced
  names: {kind: $2, plural: $plural}
  versions: [{name: v1, served: true, storage: true, schema: {openAPIV3Schema: {type: object, x-kubernetes-preserve-unknown-fields: true}}}]
END
  kubectl wait --for condition=Established "crd/$plural.$1" >"$scratch/applied.txt"
}

check() {
  [ -n "${KUBECONFIG:-}" ] || fail "KUBECONFIG is not set"
  check_rendered
  local chart folder component values name said
  for chart in tiphys-principal tiphys-agent; do
    check_values "$chart"
    check_reused_values "$chart"
  done
  check_parent
  check_second_installation
  check_network
  stand_in monitoring.coreos.com ServiceMonitor
  stand_in monitoring.coreos.com PrometheusRule
  stand_in gateway.networking.k8s.io TLSRoute
  for name in argocd argocd-runner argocd-runs edge-1 edge-2 shop team-a tiphys-catalog; do
    kubectl get namespace "$name" >"$scratch/applied.txt" 2>&1 || kubectl create namespace --save-config "$name" >"$scratch/applied.txt"
  done
  kubectl label --overwrite namespace argocd pod-security.kubernetes.io/{enforce,warn}=restricted >"$scratch/applied.txt"

  for chart in tiphys-principal tiphys-agent; do
    for values in "$charts/$chart"/ci/*.yaml; do
      # Values for pods that are not restricted name another namespace.
      name=$(sed -n 's/^# namespace: //p' "$values")
      helm template tiphys "$charts/$chart" --namespace "${name:-argocd}" --values "$values" >"$scratch/chart.yaml"
      check_objects "$chart with $values" "$scratch/chart.yaml"
    done
  done
  for folder in manifests/kustomize/*/kustomization.yaml; do
    folder=${folder%/*}
    [ "${folder##*/}" = components ] && continue
    kubectl kustomize "$folder" >"$scratch/built.yaml"
    check_objects "$folder" "$scratch/built.yaml"
  done
  for folder in manifests/{admission,network,kustomize/components/principal-runs/roles.yaml} docs/examples/{catalog,fleet,operators} \
    docs/examples/platform/{project,agent}.yaml; do
    said=$(kubectl apply --dry-run=server --validate=strict -f "$folder" 2>&1 >"$scratch/applied.txt") || fail "$folder: $said"
    [ -z "$said" ] || fail "$folder: $said"
  done
  # Each component on a base that it fits.
  for component in manifests/kustomize/components/*; do
    mkdir -p "$scratch/overlay"
    case $component in
      *principal*) folder=principal ;;
      *) folder=agent-managed ;;
    esac
    printf 'resources: [%s]\ncomponents: [%s]\n' "$(realpath --relative-to "$scratch/overlay" "manifests/kustomize/$folder")" \
      "$(realpath --relative-to "$scratch/overlay" "$component")" >"$scratch/overlay/kustomization.yaml"
    kubectl kustomize "$scratch/overlay" >"$scratch/built.yaml"
    # A pod can name only an existing priority class.
    [ "${component##*/}" = priority ] && kubectl apply -f "$component/class.yaml" >"$scratch/applied.txt"
    check_objects "$component on $folder" "$scratch/built.yaml"
  done
  echo "manifests: ok"
}

case ${1:-} in
  write) write ;;
  check) check ;;
  *) fail "usage: hack/manifests.sh write|check" ;;
esac
