#!/usr/bin/env bash
# Fails if Argo CD's binary has an annotation that Tiphys does not list. One that requests an action, such as a refresh, would
# otherwise be restored for ever.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
source hack/tools.sh

# Labels, finalizers, and annotations of workloads.
others=(auto-label-cluster-info background foreground hook instance invalid kubernetes-version secret-type sync-options sync-wave)
known=$(grep -ohP '"argocd\.argoproj\.io/\K[a-z-]+' shared/rules/src/sync/annotations.rs shared/model/src/argocd.rs)
# Go stores its strings without separators, so only the beginning of each can be compared.
found=$(grep -aoP 'argocd\.argoproj\.io/\K[a-z][a-z-]*' "$(command -v argocd)" | sort -u)
# shellcheck disable=SC2086
if unknown=$(grep -vf <(printf '^%s\n' $known "${others[@]}") <<<"$found"); then
  echo "argocd-annotations.sh: missing in shared/rules/src/sync/annotations.rs: ${unknown//$'\n'/ }" >&2
  exit 1
fi
echo "argocd-annotations.sh: all annotations of Argo CD $ARGOCD_VERSION are known"
