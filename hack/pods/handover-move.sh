# shellcheck shell=bash disable=SC2154  # hack/pods.sh sets the variables.
# Part of hack/pods/handover.sh: the move and the way back without faults, and how long they take.

timed() { # LABEL COMMAND...
  local begun=$SECONDS
  "${@:2}"
  echo "pods.sh: $1 of $count Applications: $((SECONDS - begun)) s" | tee --append "$scratch/durations"
}

# The RBAC policy lets the account operator see only the cluster with this URL.
operator_sees_cluster() {
  argocd_api clusters "$(argocd account generate-token --account operator)" | jq -e --arg server "$server" '[.items[].server] == [$server]'
}

# The AppProject has the namespace limited deployed by a ServiceAccount without any permission.
impersonates_by_url() {
  application limited drifted limited 'del(.spec.syncPolicy, .metadata.finalizers) | .operation = {sync: {}}' | hub create --filename -
  eventually says 'system:serviceaccount:kube-system:nobody.* cannot' hub get application limited --output 'jsonpath={.status.operationState}'
  hub delete application limited
  eventually says NotFound edge get application limited
}

step_move() {
  step "move: the check names each Application, and changes nothing"
  timed check quietly tiphys agent handover edge-1 --dry-run
  diff <(originals | sort) <(sed -n 's|^same  *argocd/||p' "$scratch/printed" | sort)
  is_direct
  nothing_has_changed

  step "move: after the handover, the cluster deploys, and all that has its URL still holds"
  timed handover hand_over
  deploys_a_commit edge
  # The sync window and the exclusion hold if nothing has changed after this.
  refresh frozen excluded drifted
  eventually says "$revision" hub get application frozen --output 'jsonpath={.status.sync.revision}'
  impersonates_by_url
  eventually operator_sees_cluster
  shows_all_views
  eventually says '^0 errors' tiphys validate agent
  hand_over
  nothing_has_changed

  step "move: after the handback, the control plane deploys"
  timed handback hand_back
  deploys_a_commit hub
  hand_back
  nothing_has_changed
}
