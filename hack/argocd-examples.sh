#!/usr/bin/env bash
# Has Argo CD's own command evaluate the triggers and the health check in docs/examples/argocd.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
scratch=$(mktemp -d)
trap 'rm -rf "$scratch"' EXIT

# The command for triggers demands a kubeconfig, and reads only files.
export KUBECONFIG=$scratch/kubeconfig
kubectl config set-cluster none --server http://127.0.0.1:1 >/dev/null
kubectl config set-context none --cluster none >/dev/null
kubectl config use-context none >/dev/null

expect() { # PATTERN WHAT COMMAND...
  local said
  said=$("${@:3}" 2>&1) || true
  grep -Eq "$1" <<<"$said" || { echo "$2: expected $1 in: $said" >&2 && return 1; }
}

fires() { # true|false TRIGGER STATUS
  echo "{apiVersion: argoproj.io/v1alpha1, kind: Application, metadata: {name: shop}, status: $3}" >"$scratch/shop.yaml"
  expect " $1 *\$" "$2 with $3" argocd admin notifications trigger run "$2" "$scratch/shop.yaml" \
    --config-map docs/examples/argocd/triggers.yaml --secret :empty
}

has_health() { # HEALTH GENERATION READY ACCEPTED DEGRADED
  local conditions="[{type: Ready, status: '$3'}, {type: Accepted, status: '$4'}, {type: Degraded, status: '$5'}]"
  cat >"$scratch/rollout.yaml" <<YAML
apiVersion: tiphys.io/v1alpha1
kind: ProgressiveRollout
metadata: {name: shop, generation: $2}
status: {observedGeneration: 1, conditions: $conditions}
YAML
  expect "STATUS: $1" "a rollout with $conditions" argocd admin settings resource-overrides health "$scratch/rollout.yaml" \
    --argocd-cm-path docs/examples/argocd/rollout-health.yaml
}

for trigger in on-cluster-offline on-approval-required on-deployed on-deleted; do
  fires false $trigger '{}'
  fires false $trigger '{conditions: [{type: PinnedByRollout}]}'
done
fires true on-cluster-offline '{conditions: [{type: ClusterUnreachableError}]}'
fires true on-cluster-offline '{conditions: [{type: ControllerStalledError}]}'
fires true on-deployed '{operationState: {phase: Succeeded}, health: {status: Healthy}}'
fires false on-deployed '{operationState: {phase: Error}, health: {status: Healthy}}'
fires false on-deployed '{operationState: {phase: Succeeded, operation: {sync: {dryRun: true}}}, health: {status: Healthy}}'
fires true on-deleted '{conditions: [{type: DeletionInProgress}]}'

fires true on-approval-required '{conditions: [{type: ChangeHeld, message: paused}, {type: ApprovalRequiredWarning, message: ask qa}]}'
expect 'shop: ask qa' "the message for approvers" argocd admin notifications template notify approval-required "$scratch/shop.yaml" \
  --config-map docs/examples/argocd/triggers.yaml --secret :empty

has_health Progressing 2 True True False
has_health Healthy 1 True True False
has_health Healthy 1 True Unknown False
has_health Degraded 1 False True False
has_health Degraded 1 True False False
has_health Degraded 1 True True True
