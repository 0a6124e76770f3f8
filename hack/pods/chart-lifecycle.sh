# shellcheck shell=bash disable=SC2154  # hack/pods.sh and same-as-direct.sh set the variables.
# Part of hack/pods/same-as-direct.sh: no upgrade, rollback, prune or uninstall of the agent's chart loses a CRD, an Application or a
# workload. The functions work on the agent $agent, whose cluster has the context $context.

there() { kubectl --context "$context" --namespace argocd "$@"; }
release() { helm "$1" tiphys-agent "${@:2}" --kube-context "$context" --namespace argocd >/dev/null; } # VERB ARGUMENT...
revision() { helm history tiphys-agent --kube-context "$context" --namespace argocd --output json | jq 'last.revision'; }
chart=manifests/helm/tiphys-agent

precious() {
  local identity='{range .items[*]}{.kind} {.metadata.name} {.metadata.uid} {.metadata.deletionTimestamp}{"\n"}{end}'
  there get crds --output 'jsonpath={range .items[*]}{.metadata.uid} {.metadata.resourceVersion}{"\n"}{end}'
  there get applications --field-selector "metadata.name!=tiphys-agent-$agent" --output "jsonpath=$identity"
  for namespace in shop web kept; do there --namespace $namespace get deployments,pods,configmaps --output "jsonpath=$identity"; done
}

# Checks that nothing is lost, and that a new commit still reaches the cluster.
is_intact() {
  local message=intact-$SECONDS
  commit $message
  hub annotate application "kept-$agent" --overwrite argocd.argoproj.io/refresh=normal >/dev/null
  eventually says "^$message\$" there --namespace kept get configmap guestbook --output 'jsonpath={.data.message}'
  precious | diff "$scratch/precious" -
}

begin() {
  hub apply --filename - <<YAML
apiVersion: argoproj.io/v1alpha1
kind: Application
metadata: {name: kept-$agent, finalizers: [resources-finalizer.argocd.argoproj.io]}
spec:
  project: default
  source: {repoURL: "$repository", path: guestbook}
  destination: {name: $agent, namespace: kept}
  syncPolicy: {automated: {prune: true}, syncOptions: [CreateNamespace=true]}
YAML
  eventually there --namespace kept rollout status deployment guestbook --timeout 1m
  precious >"$scratch/precious"
}

# Gives the release to an Application that prunes and heals. The filter edits the output of `tiphys agent values`.
sync_from_git() { # FILTER FOR JQ, STATE
  jq --arg agent "$agent" --arg repository "$repository" '{apiVersion: "argoproj.io/v1alpha1", kind: "Application",
    metadata: {name: "tiphys-agent-\($agent)"}, spec: {project: "default", destination: {name: $agent, namespace: "argocd"},
      source: {repoURL: $repository, path: "tiphys-agent", helm: {releaseName: "tiphys-agent", valuesObject: ('"$1"')}},
      syncPolicy: {automated: {prune: true, selfHeal: true}}}}' "$scratch/values.json" | hub apply --filename -
  has_compared() {
    there get application "tiphys-agent-$agent" --output json | jq -er --argjson source "$(
      hub get application "tiphys-agent-$agent" --output 'jsonpath={.spec.source}')" 'select(.operation == null).status
      | select(.sync.comparedTo.source == $source) | "\(.sync.status) \(.operationState.phase) \(.operationState.message) \(.conditions)"'
  }
  eventually says "$2" has_compared
}

save_values() {
  # It needs the agent's report, which a restart interrupts.
  eventually sh -c "tiphys agent values $agent >$scratch/values.yaml"
  # Helm turns the file into JSON.
  mkdir -p "$scratch/json/templates"
  echo '{apiVersion: v2, name: json, version: 1.0.0}' >"$scratch/json/Chart.yaml"
  echo '{{ toJson .Values }}' >"$scratch/json/templates/values.yaml"
  helm template "$scratch/json" --values "$scratch/values.yaml" --set updateStrategy.minReadySeconds=0 | grep '^{' >"$scratch/values.json"
}

stop_syncing() {
  hub delete application "tiphys-agent-$agent"
  there wait --for delete "application/tiphys-agent-$agent" --timeout 2m
}

cp -r $chart "$scratch/git"
agent=edge-1 context=cluster-1

step "a bare cluster: lifting the restrictions, and a broken controller that Helm rolls back"
hub delete applications {other-namespace,cluster-wide}-edge-1 --wait=false
hub patch secret cluster-edge-1 --type merge --patch '{"data": {"namespaces": null}}'
there wait --for delete application/{other-namespace,cluster-wide}-edge-1 --timeout 3m
begin
good=$(revision)
release upgrade $chart --reset-then-reuse-values --set argocd.image=localhost/tools:test
eventually says '^localhost/tools' there get pod argocd-application-controller-0 --output 'jsonpath={.spec.containers[0].image}'
release rollback "$good" --wait
is_intact

step "a bare cluster: an upgrade without its values is refused, and an uninstall loses nothing"
says "would remove the cluster's Argo CD" release upgrade $chart --set "params.agent.mode=managed,params.agent.server.address=$principal"
save_values
release uninstall --wait
there wait pods --all --for delete --timeout 2m
precious | diff "$scratch/precious" -
release install $chart --values "$scratch/values.json" --wait
is_intact

step "a bare cluster: an Application takes over, and does not fight the agent"
sync_from_git . '^Synced'
merged=$(there get configmap argocd-cm --output 'jsonpath={.data}')
[[ $merged == *LimitRange* ]]
is_intact
eventually has_no_differences edge-1

step "a bare cluster: a commit loses Argo CD's values, and its revert arrives"
controller=$(there get statefulset argocd-application-controller --output 'jsonpath={.metadata.uid}')
sync_from_git 'del(.argocd)' '^OutOfSync Succeeded'
is_intact
sync_from_git . '^Synced'
[ "$(there get statefulset argocd-application-controller --output 'jsonpath={.metadata.uid}')" = "$controller" ]
[ "$(there get configmap argocd-cm --output 'jsonpath={.data}')" = "$merged" ]
is_intact

agent=edge-2 context=cluster-2
export ARGOCD_AGENT_AGENT_CONTEXT=$context
their_argocd() {
  there get statefulsets,deployments,configmaps,secrets,services --selector app.kubernetes.io/part-of=argocd \
    --output 'jsonpath={range .items[*]}{.kind} {.metadata.name} {.metadata.uid}{"\n"}{end}'
}

step "a cluster with its own Argo CD: a release of $earlier_release gains nothing by an upgrade"
hub annotate secret cluster-direct argocd.argoproj.io/skip-reconcile=true
there create namespace argocd
sed "s|localhost/argocd:test|$next_image|" "$scratch/core-install.yaml" | there apply --server-side --filename - >/dev/null
there scale deployment argocd-applicationset-controller --replicas 0
there rollout status deployments,statefulsets --timeout 5m
mkdir "$scratch/earlier"
git -c safe.directory="$PWD" archive "$earlier_release:$chart" | tar --extract --directory "$scratch/earlier"
# A chart takes the image's tag from its appVersion, and the nodes have only the image of this checkout.
sed -i "s/^appVersion: .*/$(grep '^appVersion: ' $chart/Chart.yaml)/" "$scratch/earlier/Chart.yaml"
printed=$(tiphys agent add edge-2)
release install "$scratch/earlier" --set "image.repository=$image,join.token=$(grep -oP "join.token=\K[^ ']+" <<<"$printed")" \
  --set "params.agent.mode=managed,params.agent.server.address=$principal,params.agent.destination-based-mapping=true,rbac.scope=cluster"
begin
their_argocd >"$scratch/theirs"
release upgrade $chart --reuse-values --set updateStrategy.minReadySeconds=0 --wait
eventually says '^SettingsDiffer' differences edge-2
[[ $(there get configmap argocd-cm --output 'jsonpath={.data}') != *LimitRange* ]]
their_argocd | diff "$scratch/theirs" -

step "a cluster with its own Argo CD: the command of agent add leaves it, and that of agent upgrade ends its differences"
paste_commands "$printed --wait"
paste_commands "$(tiphys agent upgrade edge-2 --overwrite-settings)"
eventually has_no_differences edge-2
is_intact
their_argocd | diff "$scratch/theirs" -

step "a cluster with its own Argo CD: validate names a wrong password, and its remedy works"
source hack/pods/their-argocd.sh
good=$(revision)
release upgrade $chart --reset-then-reuse-values --set argocd.redisSecret.name=mistyped --wait
paste_remedy redis-unreachable
if [ -n "${KUBE_ROUTER:-}" ]; then
  release upgrade $chart --reset-then-reuse-values --set networkPolicy.argocdRedis=false
  paste_remedy redis-unreachable
fi
release rollback "$good" --wait

step "a cluster with its own Argo CD: an Application prunes the chart's objects, and must say whether to install"
save_values
sync_from_git . '^Synced'
sync_from_git '.networkPolicy.enabled = false' '^Synced Succeeded'
their_argocd | diff "$scratch/theirs" -
sync_from_git '.argocd.install = "auto"' 'set it to true'
is_intact
stop_syncing
release uninstall --wait
precious | diff "$scratch/precious" -
their_argocd | diff "$scratch/theirs" -
