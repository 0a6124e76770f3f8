# shellcheck shell=bash disable=SC2154,SC2034  # hack/pods.sh and the guide share the variables.
# Part of hack/pods.sh: the control plane upgrades an agent and its Argo CD from Git, to good and to bad versions. After the
# installation, no command repairs the cluster directly.
#
# FAULTS selects some of the bad versions.

read -ra faults <<<"${FAULTS:-missing-image crash-at-once crash-later wrong-address}"
declare -A values_of=(
  [missing-image]='image.tag=missing'
  [crash-at-once]='image.repository=localhost/tools image.tag=test'
  [crash-later]='image.repository=localhost/crashing image.tag=test'
  [wrong-address]='params.agent.server.address=wrong.argocd.svc.cluster.local'
)
# Both the good and the bad versions have these values.
values=(image.pullPolicy=Never updateStrategy.progressDeadlineSeconds=90 argocd.redis.image=localhost/redis:test)
working_image=localhost/argocd:test wait_seconds=600

# Commits the example with this repository as its source, shorter times, and further values for the agent's chart.
publish() { # MESSAGE KEY=VALUE...
  local parameters file
  parameters=$(jq --null-input --compact-output '$ARGS.positional | map(split("=") | {name: .[0], value: .[1]})' --args "${values[@]}" "${@:2}")
  mkdir -p "$scratch/git/platform"
  for file in docs/examples/platform/*.yaml; do
    sed -e "s|registry.example.com/charts|$repository|; s|quay.io/argoproj/argocd:.*|$working_image|" \
      -e "s|registry.example.com/tiphys|$image|; s|principal.example.com|$principal|" \
      -e 's|chart: tiphys-agent|path: tiphys-agent|' \
      -e 's|targetRevision: [0-9].*|targetRevision: v1.0.0|; s|soak: .*|soak: 1m|; s|healthTimeout: .*|healthTimeout: 3m|' \
      -e "s|^\( *\)releaseName: .*|&\n\1parameters: $parameters|" "$file" >"$scratch/git/platform/${file##*/}"
  done
  commit "$1"
  hub annotate applications --all --overwrite argocd.argoproj.io/refresh=normal >/dev/null
}

tag() { # NAME
  commit "$1"
  git -C "$scratch/git" tag "$1"
  git -C "$scratch/git" push --quiet "$repository" "$1"
}

rollout() { hub get progressiverollout platform --output "jsonpath={.status.$1}"; }
has_ended_as() { [ "$(rollout change)" != "$2" ] && says "^$1\$" rollout state; } # STATE EARLIER_CHANGE
agents() { edge get pods --selector app.kubernetes.io/name=argocd-agent-agent --output name; }
has_agents() { [ "$(agents | wc -l)" -eq "$1" ]; } # NUMBER
of_chart() { edge get application tiphys-agent-edge-1 --output "jsonpath={$1}"; } # PATH
# The cluster is asked, because the control plane shows OutOfSync for as long as its spec has the version that was rolled back.
is_healthy() { says '^Synced Healthy$' edge get application "$1" --output 'jsonpath={.status.sync.status} {.status.health.status}'; } # APPLICATION

# Waits until the agent has delivered a new label.
deliver() { # VALUE
  hub label application guestbook --overwrite "probe=$1" >/dev/null
  edge wait application guestbook --for "jsonpath={.metadata.labels.probe}=$1" --timeout 60s >/dev/null
}

# Delivers one label after the other until the file `stop` exists, and prints how long that took. Each time includes two calls of
# kubectl, so the interruption is the difference between the longest time and the median.
probe() {
  local count=0 begun
  until [ -e "$scratch/stop" ]; do
    begun=$(date +%s%3N)
    deliver "probe-$((++count))"
    echo $(($(date +%s%3N) - begun)) >>"$scratch/delays"
    sleep 0.2
  done
  jq --slurp --raw-output 'sort | "pods.sh: \(length) changes: median \(.[length / 2 | floor]) ms, longest \(last) ms"' "$scratch/delays"
}

# The objects that an upgrade of the agent must not make anew.
identities() {
  local format='jsonpath={range .items[*]}{.kind} {.metadata.name} {.metadata.uid}{"\n"}{end}'
  edge --namespace guestbook get deployments,pods,configmaps --output "$format"
  edge get deployments,statefulsets,services,serviceaccounts --output "$format"
  edge get pods --selector 'app.kubernetes.io/name!=argocd-agent-agent' --output "$format"
  edge get application/guestbook secret/argocd-agent-client-tls --output "$format"
}

# Each bad version must be rolled back by the pod that ran before it.
survive_faults() { # DESCRIPTION
  local fault change old parameters bad
  for fault in "${faults[@]}"; do
    step "$1: $fault"
    change=$(rollout change) old=$(agents)
    read -ra bad <<<"${values_of[$fault]}"
    publish "$fault" "${bad[@]}"
    eventually has_agents 2
    eventually deliver "$fault"
    # The old pod could restart with its own parameters.
    parameters=$(edge get "$old" --output 'jsonpath={..env[?(@.name=="ARGOCD_AGENT_REMOTE_SERVER")].valueFrom.configMapKeyRef.name}')
    says "^$principal\$" edge get configmap "$parameters" --output 'jsonpath={.data.agent\.server\.address}'
    eventually has_ended_as rolled-back "$change"
    eventually has_agents 1
    [ "$(agents)" = "$old" ]
    eventually is_healthy tiphys-agent-edge-1
    eventually is_deployed "$fault" guestbook
  done
}

follow first-cluster 'Before'
follow first-cluster '[12]\.'
follow upgrade-agents '1\.'

step "an agent and its Argo CD from Helm, and a workload"
# The example's pull policy would otherwise restart Argo CD's pods.
sh -ec "$(tiphys agent add edge-1) --set image.pullPolicy=Never" >/dev/null
hub apply --filename - <<JSON
{"apiVersion": "argoproj.io/v1alpha1", "kind": "Application", "metadata": {"name": "guestbook"},
 "spec": {"project": "default", "source": {"repoURL": "$repository", "path": "guestbook"},
  "destination": {"name": "edge-1", "namespace": "guestbook"}, "syncPolicy": {"automated": {}, "syncOptions": ["CreateNamespace=true"]}}}
JSON
eventually is_deployed first guestbook

cp -r manifests/helm/tiphys-agent "$scratch/git"
# Without this later wave, it would be up to chance whether the sync of a broken controller ends before it stops that controller.
cat >"$scratch/git/tiphys-agent/templates/later.yaml" <<'YAML'
{{- if eq .Values.argocd.image "localhost/tools:test" }}
apiVersion: v1
kind: ConfigMap
metadata: {name: later, annotations: {argocd.argoproj.io/sync-wave: "1"}}
{{- end }}
YAML
tag v1.0.0

step "the handover and a good upgrade of the agent make nothing else anew"
publish upgrade
follow upgrade-agents '2\.'
identities >"$scratch/before"
old=$(agents)
probe &
probing=$!
follow upgrade-agents '[34]\.'
eventually has_agents 1
touch "$scratch/stop"
wait $probing
[ "$(agents)" != "$old" ]
[ -z "$(edge get deployment argocd-agent-agent --output 'jsonpath={.spec.template.spec.initContainers}')" ]
identities | diff "$scratch/before" -
[[ $(hub logs deployment/argocd-agent-principal) != *'it runs twice'* ]]

survive_faults 'with Git access'

step "a cluster that is offline beyond the deadline of its upgrade does not vote no"
change=$(rollout change)
values+=(params.agent.log.level=debug)
publish offline
eventually has_agents 2
hub scale deployment argocd-agent-principal --replicas 0
eventually says ProgressDeadlineExceeded edge get deployment argocd-agent-agent --output 'jsonpath={.status.conditions[*].reason}'
hub scale deployment argocd-agent-principal --replicas 1
eventually has_ended_as accepted "$change"
eventually has_agents 1

step "a broken application controller is repaired through the resource proxy"
publish 'broken controller' argocd.image=localhost/tools:test
eventually says localhost/tools edge get pod argocd-application-controller-0 --output 'jsonpath={.spec.containers[0].image}'
# The commands of rollouts need a token.
hub create serviceaccount ops
hub create clusterrolebinding ops --clusterrole cluster-admin --serviceaccount argocd:ops
kubectl config set-credentials "$(hub config view --minify --output 'jsonpath={.users[0].name}')" --token "$(hub create token ops)"
hub annotate application guestbook argocd.argoproj.io/refresh=normal --overwrite
eventually says stalled tiphys status
log_in
follow upgrade-recovery 'Repair'
edge rollout status statefulset argocd-application-controller --timeout 3m
eventually is_healthy tiphys-agent-edge-1
eventually says '^(Succeeded|Failed)$' of_chart .status.operationState.phase
[ -z "$(edge get configmap later --ignore-not-found)" ]
publish revert
has_reverted() { [[ $(hub get application tiphys-agent-edge-1 --output 'jsonpath={.spec}') != *localhost/tools* ]]; }
eventually has_reverted

step "the cluster gives up its Git access by a label and a commit"
hub label secret cluster-edge-1 tiphys.io/rendering=control-plane --overwrite
change=$(rollout change)
values+=(argocd.rendering=control-plane)
publish 'without Git'
# A person's rollback blocks the next change.
eventually says argocd.rendering hub get application tiphys-agent-edge-1 --output 'jsonpath={.spec}'
eventually says 'is blocked' tiphys rollout status platform
tiphys rollout propose platform --change "$change"
eventually has_agents 2
edge rollout status deployment argocd-agent-agent --timeout 3m
eventually has_ended_as accepted "$change"
says '^0$' edge get deployment argocd-repo-server --output 'jsonpath={.spec.replicas}'
eventually says tiphys-manifests edge get secrets --selector tiphys.io/manifests
eventually has_agents 1

survive_faults 'without Git access'

step "deleting the example leaves the agent and Argo CD"
identities >"$scratch/before"
hub delete application platform
hub delete applicationsets --all
eventually says '^application.argoproj.io/guestbook$' sh -c 'kubectl --context cluster-1 -n argocd get applications --output name | paste -s'
identities | diff "$scratch/before" -
deliver last
