# shellcheck shell=bash disable=SC2154  # hack/pods.sh sets the variables.
# Part of hack/pods/handover.sh: the control plane's Argo CD syncs the cluster Secret from Git, with selfHeal.

# Commits the Secret as it was before the move, changed by a filter.
commit_secret() { # JQ FILTER
  write_source clusters/production.json "$(jq "$1" "$scratch/direct-secret.json")"
  push_commit
  refresh clusters
}

is_secret_synced() {
  eventually says "^Synced $revision\$" hub get application clusters --output 'jsonpath={.status.sync.status} {.status.sync.revision}'
}

step_git() {
  step "git: the handover prints the change to commit, and selfHeal does not undo the move"
  hub get secret "$secret" --output json | jq '{apiVersion, kind, stringData: .data | map_values(@base64d),
    metadata: {name: .metadata.name, labels: {"argocd.argoproj.io/secret-type": "cluster", env: "production"}}}' >"$scratch/direct-secret.json"
  write_source clusters/production.json "$(cat "$scratch/direct-secret.json")"
  deploys_a_commit hub
  application clusters clusters argocd 'del(.metadata.finalizers) | .spec.project = "default"
    | .spec.destination.server = "https://kubernetes.default.svc"' | hub create --filename -
  is_secret_synced
  remember

  quietly tiphys agent handover edge-1
  says '^\+ +argocd-agent.argoproj-labs.io/agent-name: edge-1' cat "$scratch/printed"
  says '^\+ +argocd.argoproj.io/skip-reconcile' cat "$scratch/printed"
  says '^- +config:' cat "$scratch/printed"
  refresh clusters
  deploys_a_commit edge
  says '^assigned skipped$' secret_state

  step "git: with that commit, the Secret is in sync and leads through the principal"
  commit_secret 'del(.stringData.config) | .metadata.labels."argocd-agent.argoproj-labs.io/agent-name" = "edge-1"
    | .metadata.annotations."argocd.argoproj.io/skip-reconcile" = "true"'
  is_secret_synced
  is_deployed_by edge
  hand_over
  shows_all_views
  is_secret_synced

  step "git: the way back"
  # Until the commit is reverted, selfHeal sets the label and the annotation again.
  tiphys agent handback edge-1 --timeout 1m >"$scratch/printed" 2>&1 || true
  says 'revert' cat "$scratch/printed"
  commit_secret .
  is_secret_synced
  hand_back
  is_deployed_by hub
  is_as_remembered workloads
  hub delete application clusters
}
