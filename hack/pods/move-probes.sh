# shellcheck shell=bash disable=SC2154  # hack/pods.sh and hack/pods/direct-fixture.sh set the variables.
# Part of hack/pods/direct-clusters.sh and hack/pods/handover.sh: what a move must leave alone, and which controller deploys.
#
# A SIDE is `hub` for the control plane or `edge` for the cluster.

# Prints a line for each object of the fixture on the cluster. A ConfigMap's resourceVersion shows every write to it, and is left out
# only for the two that new commits change.
workloads() {
  edge get deployments,pods,configmaps,limitranges --all-namespaces --output json |
    jq -c --arg namespaces "$(edge get namespaces --selector fixture --output 'jsonpath={..metadata.name}')" '.items[]
      | select(.metadata | (.namespace | IN($namespaces | split(" ")[])) and .name != "kube-root-ca.crt")
      | (.metadata.namespace | IN("single", "set")) as $follows_commits
      | [.kind, (.metadata | .namespace, .name, .uid, .generation, .deletionTimestamp)]
        + if .kind == "ConfigMap" and ($follows_commits | not) then [.metadata.resourceVersion, .data] else [] end'
}

# Prints what people have written at the control plane, and the identity of each cluster Secret.
declarations() {
  hub get applications,applicationsets,appprojects --output json |
    jq -cS '.items[] | [.kind, (.metadata | .name, .uid, .labels, .deletionTimestamp, (.finalizers // [] | sort)), .spec]'
  hub get configmaps argocd-cm argocd-rbac-cm --output json | jq -cS '.items[] | [.metadata.name, .data]'
  hub get secrets --selector argocd.argoproj.io/secret-type=cluster --output json |
    jq -c '.items[] | [(.metadata | .name, .uid, .labels.env), (.data | .name, .server | @base64d)]'
}

# Prints the state, the last sync and the history of each Application. `has_history` checks those of the two that new commits change.
statuses() {
  hub get applications --output json | jq -c --arg set "$set_application" '.items[] | [.metadata.name, .status.sync.status, .status.health.status]
    + if .metadata.name | IN("single", $set) then [] else [.status | .operationState.startedAt, [.history[]? | [.id, .revision, .deployedAt]]] end'
}

# Prints the Events of the syncs that one side's controller has started.
started_syncs() { # SIDE
  $1 get events --field-selector reason=OperationStarted,source=argocd-application-controller --output json |
    jq -r '.items[] | "\(.involvedObject.name) \(.metadata.uid) \(.message)"'
}

unasked_syncs() { { started_syncs hub && started_syncs edge; } | sed -E "/^(single|$set_application) /d" | sort; }
history_of() { hub get application "$1" --output json | jq -r '.status.history[].revision' | uniq; } # APPLICATION

# The file has each commit that was pushed.
has_history() { diff "$scratch/history" <(history_of single) && diff "$scratch/history" <(history_of "$set_application"); }

# Saves the state with which `nothing_has_changed` compares.
remember() {
  local probe
  for probe in workloads declarations statuses unasked_syncs; do $probe >"$scratch/$probe"; done
  [ "$(grep -cE '"hooks","(pre|post)sync"|"guestbook"' "$scratch/workloads")" -ge 6 ]
  grep -q '^hooks ' "$scratch/unasked_syncs"
}

is_as_remembered() { $1 | diff "$scratch/$1" -; } # PROBE

workloads_are_untouched() {
  is_as_remembered workloads
  # Events expire, so only new ones count.
  unasked_syncs | comm -13 "$scratch/unasked_syncs" - | diff /dev/null -
}

nothing_has_changed() {
  workloads_are_untouched
  is_as_remembered declarations
  wait_seconds=60 eventually is_as_remembered statuses
  wait_seconds=60 eventually has_history
}

# Pushes a commit that changes the ConfigMaps in the namespaces single and set, and sets `revision` to it.
push_commit() {
  commit "commit $(git -C "$scratch/git" rev-list --count HEAD)" >/dev/null
  revision=$(git -C "$scratch/git" rev-parse HEAD)
  echo "$revision" >>"$scratch/history"
}

refresh() { hub annotate applications --overwrite "$@" argocd.argoproj.io/refresh=normal >/dev/null; } # APPLICATION...

# Prints the sides whose controller has synced an Application to the last commit.
sides_that_synced() { # APPLICATION
  local side
  for side in hub edge; do started_syncs $side | sed -n "s/^$1 .*$revision.*/$side/p"; done | uniq | paste --serial
}

# Waits until the last commit is deployed, and checks that only one side's controller has synced it.
is_deployed_by() { # SIDE, or 'hub|edge' for either
  local name
  refresh single "$set_application"
  eventually is_deployed "$(git -C "$scratch/git" log -1 --format=%s)" single set
  wait_seconds=60 eventually has_history
  for name in single "$set_application"; do wait_seconds=10 eventually says "^($1)\$" sides_that_synced "$name"; done
}

deploys_a_commit() { # SIDE
  push_commit
  is_deployed_by "$1"
}

# A Go template that prints how far a cluster Secret is: its label, `candidate` or `assigned`, and `skipped` if it has skip-reconcile.
secret_state_template='{{if index .metadata.labels "tiphys.io/candidate-agent"}}candidate{{end}}
  {{- if index .metadata.labels "argocd-agent.argoproj-labs.io/agent-name"}}assigned{{end}}
  {{- with .metadata.annotations}}{{if index . "argocd.argoproj.io/skip-reconcile"}} skipped{{end}}{{end}}'
secret_state() { hub get secret "$secret" --output "go-template=$secret_state_template"; }
secret_config() { hub get secret "$secret" --output json | jq -r '.data.config // "" | @base64d'; }

# Prints the names of the Applications on the cluster.
copies() { edge get applications --output json | jq -r '.items[].metadata.name'; }

# Prints the names of the control plane's Applications for the cluster.
originals() {
  hub get applications --output json |
    jq -r --arg server "$server" '.items[] | select(.spec.destination | .server == $server or .name == "production").metadata.name'
}

# The control plane deploys with the old credentials, and the cluster has no Application, not even a preview.
is_direct() {
  says '^candidate$' secret_state >/dev/null
  secret_config | jq -e '.bearerToken and (.proxyUrl | not)' >/dev/null
  copies | diff /dev/null -
}

# Argo CD reaches the cluster through the principal, and the cluster has exactly its Applications.
is_handed_over() {
  says '^assigned skipped$' secret_state >/dev/null
  secret_config | jq -e '.proxyUrl and (.bearerToken | not)' >/dev/null
  diff <(originals) <(copies)
}

# Until the script ends, records each moment at which both controllers would deploy. The Secret is read before and after the
# cluster's Applications, so a move between two reads is no false alarm.
watch_for_two_controllers() {
  local before automated
  versioned_state() { hub get secret "$secret" --output "go-template={{.metadata.resourceVersion}} $secret_state_template"; }
  touch "$scratch/two-controllers"
  while sleep 1; do
    before=$(versioned_state) && [[ $before != *skipped ]] || continue
    automated=$(edge get applications --output 'jsonpath={.items[?(@.spec.syncPolicy.automated)].metadata.name}') || continue
    [[ -z $automated || $(versioned_state) != "$before" ]] || echo "${SECONDS}s: both sides deploy $automated" >>"$scratch/two-controllers"
  done 2>/dev/null &
}

never_two_controllers() { diff /dev/null "$scratch/two-controllers"; }

# Runs a command that must fail, and keeps what it has printed in $scratch/refusal.
is_refused() { # PATTERN COMMAND...
  if "${@:2}" >"$scratch/refusal" 2>&1; then
    echo "expected a failure of ${*:2}: $(cat "$scratch/refusal")" >&2
    return 1
  fi
  says "$1" cat "$scratch/refusal"
}

# With the nodes of hack/kube.sh, the script has a network namespace of its own, whose bridge and firewall it may change.
require_own_network() {
  [[ $server == https://10.99.0.1:* ]] && ip link show nodes >/dev/null 2>&1 && return
  echo "pods.sh: this step changes a firewall, so it needs the nodes of hack/kube.sh" >&2
  return 1
}

# Runs iptables where the cluster's API server listens. With kind, that is the container of its node.
cluster_firewall() { # ARGUMENT...
  if [ "${NODES:-}" = kind ]; then
    docker exec "$(edge get nodes --output 'jsonpath={.items[0].metadata.name}')" iptables "$@"
  else
    require_own_network
    iptables "$@"
  fi
}
