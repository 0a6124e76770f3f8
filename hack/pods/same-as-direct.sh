# shellcheck shell=bash disable=SC2154,SC2034  # hack/pods.sh sets the variables, and reads wait_seconds.
# Part of hack/pods.sh: a customized Argo CD gives the same Applications to a cluster that it manages directly, cluster-2, and to an
# agent's. Then the agent's chart is upgraded, rolled back, pruned and uninstalled, there and on a cluster with its own Argo CD.
#
# The history of the checkout must have the commit in EARLIER_RELEASE, which is 0.2.0.

earlier_release=${EARLIER_RELEASE:-950af753} wait_seconds=300
direct() { kubectl --context cluster-2 --namespace argocd "$@"; }
source hack/pods/customized-argocd.sh

# What a user sees of an Application, without the name of its cluster.
view() { # APPLICATION CLUSTER
  {
    hub get application "$1-$2" --output json | jq '.status | {sync: .sync.status, health: .health.status,
      resources: [.resources[]? | [.kind, .namespace, .name, .status]], conditions: [.conditions[]?.type] | unique}'
    # These fail where the comparison does, with messages that have the cluster's URL.
    argocd app manifests "$1-$2" 2>/dev/null || echo "manifests: $?"
    argocd app diff "$1-$2" 2>/dev/null || echo "diff: $?"
  } | sed "s/$1-$2/APPLICATION/g"
}

is_same() { diff <(view "$1" direct) <(view "$1" edge-1); } # APPLICATION
status_of() { hub get application "$1" --output 'jsonpath={.status.sync.status} {.status.health.status} {.status.conditions}'; }

# The objects that Argo CD has deployed, with their tracking labels and annotations.
deployed() { # FUNCTION that runs kubectl there, CLUSTER
  $1 get configmaps,serviceaccounts,limitranges,deployments,clusterroles --all-namespaces --output json \
    --selector "app.kubernetes.io/instance in ($(printf "%s-$2," "${applications[@]}")none)" |
    jq '.items[] | [.kind, .data, (.metadata | .namespace, .name, .labels, .annotations)]' | sed "s/-$2/-CLUSTER/g"
}

# Waits until the cluster's present controller has compared all Applications, and without its cached manifests.
compare_again() {
  local since
  edge rollout status deployments,statefulsets --timeout 5m
  since=$(date -u +%FT%TZ)
  edge annotate applications --all --overwrite argocd.argoproj.io/refresh=hard >/dev/null
  are_compared() { edge get applications --output json | jq -e --arg since "$since" 'all(.items[]; .status.reconciledAt >= $since)'; }
  eventually are_compared
}

differences() { tiphys status --output json | jq -r --arg agent "$1" '.. | objects | select(.agent == $agent).argocdProblems[]? | .reason + " " + .message'; }
has_no_differences() { says "$1 +connected" tiphys status && ! differences "$1" | grep .; } # AGENT
# The option shortens each `rollout status` by a minute, and later upgrades keep it.
quickly=' --set updateStrategy.minReadySeconds=0'

step "the control plane's Argo CD, and a cluster that it manages directly"
serve_privately
install_customized_argocd
commit_sources
follow first-cluster '[12]\.'
log_in
manage_directly direct cluster-direct direct
hub create secret generic cluster-edge-1 --from-literal name=edge-1
hub label secret cluster-edge-1 argocd.argoproj.io/secret-type=cluster argocd-agent.argoproj-labs.io/agent-name=edge-1
for name in direct edge-1; do hub patch secret cluster-$name --patch '{"stringData": {"namespaces": "shop,web"}}'; done
eventually says skip-reconcile hub get secret cluster-edge-1 --output 'jsonpath={.metadata.annotations}'
create_applications direct direct
create_applications edge edge-1
for name in private dependency plugin rewritten; do eventually says '^Synced Healthy $' status_of $name-direct; done
eventually says '^Synced Suspended .*ExcludedResourceWarning' status_of custom-direct
eventually says '^Unknown .*is not managed' status_of other-namespace-direct
eventually says '^Unknown .*namespaced mode' status_of cluster-wide-direct

step "the control plane renders: after one pasted command, everything is as on the direct cluster"
paste_commands "$(tiphys agent add edge-1 --rendering control-plane)$quickly"
for name in "${applications[@]}"; do eventually is_same "$name"; done
says from-plugin deployed edge edge-1
diff <(deployed direct direct) <(deployed edge edge-1)
says "^localhost/mirror/argocd:v$ARGOCD_VERSION\$" edge get statefulset argocd-application-controller --output 'jsonpath={..image}'
says '^fleet-7$' edge get configmap argocd-cm --output 'jsonpath={.data.installationID}'
[ -z "$(edge get secrets --selector 'argocd.argoproj.io/secret-type in (repository, repo-creds)' --output name)" ]
[ -z "$(edge get pods --selector app.kubernetes.io/name=argocd-repo-server --output name)" ]
eventually has_no_differences edge-1

step "a setting arrives by itself; a parameter and a version show within two minutes, and one command ends that"
hub patch configmap argocd-cm --patch '{"data": {"resource.customizations.health.ServiceAccount": "return {status = \"Degraded\"}"}}'
wait_seconds=120 eventually says '^Synced Degraded' status_of custom-edge-1
hub patch configmap argocd-cmd-params-cm --patch '{"data": {"controller.diff.server.side": "false"}}'
next_image=localhost/mirror/argocd:v${ARGOCD_VERSION%.*}.$((${ARGOCD_VERSION##*.} + 1))
for workload in statefulset/argocd-application-controller deployment/argocd-repo-server; do hub set image $workload "*=$next_image"; done
wait_seconds=120 eventually says '^SettingsDiffer .*controller.diff.server.side' differences edge-1
wait_seconds=120 eventually says '^VersionDiffers' differences edge-1
paste_commands "$(tiphys agent upgrade edge-1)"
eventually has_no_differences edge-1
eventually says '^OutOfSync' status_of rewritten-edge-1
for name in "${applications[@]}"; do eventually is_same "$name"; done

step "the cluster renders: the commands and the Applications name the plugin and the credentials, and the rest is the same"
tiphys agent add edge-9 2>"$scratch/warnings" >/dev/null
for gap in git-template private-charts greeter '--rendering control-plane'; do says "$gap" cat "$scratch/warnings"; done
paste_commands "$(tiphys agent upgrade edge-1 --rendering cluster)"
compare_again
for name in custom rewritten other-namespace cluster-wide; do eventually is_same $name; done
eventually says '^Unknown .*git-template' status_of private-edge-1
eventually says '^Unknown .*private-charts' status_of dependency-edge-1
eventually says '^Unknown .*greeter' status_of plugin-edge-1
diff <(deployed direct direct) <(deployed edge edge-1)

step "their remedies work: the printed commands for the credentials, and the plugin as a value of the chart"
for name in private dependency; do
  remedy=$(hub get application $name-edge-1 --output json |
    jq -er '.status.conditions[] | select(.type == "MissingCredentialsWarning").message | split("`")[1]')
  paste_commands "$remedy --context cluster-0"
done
copy_plugin
compare_again
for name in "${applications[@]}"; do eventually is_same "$name"; done
eventually has_no_differences edge-1

source hack/pods/chart-lifecycle.sh
