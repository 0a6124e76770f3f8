#!/usr/bin/env bash
# Installs, upgrades, rolls back and uninstalls the agent's chart with the oldest and the newest supported Helm, and checks what
# becomes of Argo CD, its CRDs and its Applications. No pod has to run.
#
#   hack/kube.sh up --namespaces '' -- hack/agent-chart.sh
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
source hack/tools.sh
chart=manifests/helm/tiphys-agent
theirs=$(hack/argocd-manifests.sh)
values=(--set 'params.agent.mode=managed,params.agent.server.address=principal.example.com')
with_argocd=("${values[@]}" --set 'argocd.install=auto,argocd.image=argocd:v1')
trap 'echo "agent-chart.sh: failed at line $LINENO with $(helm version --short): $BASH_COMMAND" >&2' ERR
set -o errtrace

release() { helm upgrade --install agent $chart --namespace "$namespace" --create-namespace "$@" >/dev/null; }
roll_back() { helm rollback agent "$1" --namespace "$namespace" >/dev/null; }
uninstall() { helm uninstall agent --namespace "$namespace" >/dev/null; }
here() { kubectl --namespace "$namespace" "$@"; }
# Any write to one of these objects changes the output.
versions() { kubectl get "$@" --output 'jsonpath={range .items[*]}{.metadata.name} {.metadata.uid} {.metadata.resourceVersion}{"\n"}{end}'; }
kept() { versions crds,applications --all-namespaces; }
controller_image() { here get statefulset argocd-application-controller --ignore-not-found --output 'jsonpath={..image}'; }
settings() { here get configmap argocd-cm --output json | jq -r '.data | keys - ["admin.enabled"] | join(" ")'; }

refuses() { # TEXT COMMAND...
  local said
  if said=$("${@:2}" 2>&1) || [[ $said != *"$1"* ]]; then
    echo "agent-chart.sh: expected the error \"$1\" from ${*:2}: $said" >&2
    return 1
  fi
}

create_application() {
  # Until then, the API server itself writes to them.
  kubectl wait --for condition=Established crds --all >/dev/null
  here create --filename - >/dev/null <<'YAML'
{apiVersion: argoproj.io/v1alpha1, kind: Application, metadata: {name: shop}, spec: {project: default, destination: {name: in-cluster}}}
YAML
}

check_bare_cluster() {
  local namespace=bare-$1 before
  # The first revision has no Argo CD, like a release of 0.2.0.
  release "${values[@]}"
  [ -z "$(controller_image)$(versions crds)" ]
  release "${with_argocd[@]}" --set-json 'argocd.cm=[{"name": "installationID", "value": "a"}]'
  create_application
  before=$(kept)

  # An upgrade removes the chart's last setting, but not the agent's. An Application has rewritten the label of the release.
  here patch configmap argocd-cm --field-manager tiphys-agent --patch '{"data": {"resource.exclusions": "[]"}}' >/dev/null
  here patch statefulset argocd-application-controller --field-manager helm --type merge \
    --patch '{"metadata": {"labels": {"app.kubernetes.io/instance": null}}}' >/dev/null
  release --reset-then-reuse-values --set argocd.image=argocd:v2 --set-json 'argocd.cm=[]'
  [ "$(controller_image) $(settings)" = 'argocd:v2 resource.exclusions' ]
  roll_back 2
  [ "$(controller_image) $(settings)" = 'argocd:v1 installationID resource.exclusions' ]

  refuses "would remove the cluster's Argo CD" release "${values[@]}"
  refuses "an Argo CD in the namespace $namespace" release "${with_argocd[@]}" --set fullnameOverride=second --namespace beside
  helm install second $chart --namespace "$namespace" "${with_argocd[@]}" --set fullnameOverride=second >/dev/null
  helm uninstall second --namespace "$namespace" >/dev/null
  [ "$(controller_image)" = argocd:v1 ]

  roll_back 1
  [ -z "$(controller_image)" ]
  # Helm 3 cannot roll forward here, because it does not expect the argocd-cm that it has kept.
  release "${with_argocd[@]}"
  uninstall
  [ -z "$(controller_image)" ]
  release "${with_argocd[@]}"
  [[ $(settings) == *resource.exclusions ]]
  here delete statefulset argocd-application-controller >/dev/null
  release "${values[@]}"
  uninstall
  [ "$(kept)" = "$before" ]
  kubectl delete crds --all >/dev/null
}

check_own_argocd() {
  local namespace=own-$1 before
  kubectl create namespace "$namespace" >/dev/null
  here apply --server-side --filename "$theirs/core-install.yaml" >/dev/null
  create_application
  state() { kept && versions statefulsets,deployments,configmaps,secrets --namespace "$namespace" --selector app.kubernetes.io/part-of=argocd; }
  before=$(state)
  release "${with_argocd[@]}"
  release --reset-then-reuse-values --set argocd.image=argocd:v2
  roll_back 1
  refuses 'cannot be imported' release "${with_argocd[@]}" --set argocd.install=true
  uninstall
  state | diff - <(echo "$before")

  # A second Argo CD shares the CRDs.
  before=$(kept)
  namespace=second-$1
  release "${with_argocd[@]}" --set argocd.install=true
  uninstall
  [ "$(kept)" = "$before" ]
  kubectl delete crds --all >/dev/null
  kubectl --namespace "own-$1" delete statefulsets --all >/dev/null
}

# Argo CD renders without lookups, and names the cluster's kinds.
check_templates() {
  local bare=(--api-versions apps/v1/Deployment) own
  own=("${bare[@]}" --api-versions argoproj.io/v1alpha1/Application --api-versions argoproj.io/v1alpha1/AppProject)
  crds() { helm template agent $chart --include-crds "${with_argocd[@]}" "$@" | awk '/^kind: CustomResourceDefinition|helm.sh.hook/ { n++ } END { print n + 0 }'; }
  [ "$(crds) $(crds --set argocd.crds=true) $(crds "${bare[@]}") $(crds "${bare[@]}" --set argocd.crds=false)" = '0 2 2 0' ]
  [ "$(crds "${own[@]}" --set argocd.install=true,argocd.crds=true)" = 0 ]
  refuses 'set it to true' helm template agent $chart "${with_argocd[@]}" "${own[@]}"
}

for version in 4 3; do
  [ $version = 4 ] || provide kubernetes-helm=3.14.4
  check_templates
  check_bare_cluster $version
  check_own_argocd $version
  echo "agent-chart.sh: ok with $(helm version --short), after $SECONDS s"
done
