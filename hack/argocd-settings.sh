#!/usr/bin/env bash
# Fails if Argo CD's source has a key of argocd-cm or argocd-cmd-params-cm that the table of settings lacks, or gives a key of the
# controller or the repo-server another variable. Run it for each new version of Argo CD. Defaults and flags are not checked.
#
#   hack/argocd-settings.sh CHECKOUT_OF_ARGO_CD
set -euo pipefail
shopt -s inherit_errexit
source=$(realpath "${1:?usage: hack/argocd-settings.sh CHECKOUT_OF_ARGO_CD}")
cd "$(dirname "${BASH_SOURCE[0]}")/.."
table=shared/model/src/argocd_settings/table.rs
environment=manifests/helm/tiphys-agent/files/argocd-environment.yaml

# Prints VARIABLE KEY for each variable that these manifests take from one of the two ConfigMaps.
references() {
  tr '{},' '\n' < <(cat "$@") | awk '
    $1 == "-" && $2 == "name:" { variable = $3; map = ""; key = "" }
    $1 == "name:" { map = $2 }
    $1 == "key:" { key = $2 }
    key != "" && map ~ /^argocd-(cmd-params-)?cm$/ { print variable, key; key = "" }' | sort -u
}

# Keys of argocd-secret, and beginnings of keys.
others=(help.download kustomize.path kustomize.version tls.crt tls.key)
# Keys whose variable the chart lacks on purpose, or which the manifests misspell.
without_variable='\.default\.cache\.expiration$|\.grpc\.enable\.txt\.service\.config$| reposerver\.metrics\.listen\.address$'

base=$source/manifests/base
wired=$(references "$base"/application-controller/*-statefulset.yaml "$base"/repo-server/*-deployment.yaml)
documented=$(sed -s '1,/^data:/d' "$source"/docs/operator-manual/argocd{,-cmd-params}-cm.yaml | grep -oP '^  \K[a-z][\w.-]*(?=:)')
constants=$(grep -ohP '^\s*\w+ += "\K[a-z]\w*(\.\w+)+(?=")' "$source"/util/settings/{settings,accounts}.go)
keys=$(printf '%s\n' "$documented" "$constants" "$(cut -d ' ' -f 2 <<<"$wired")" | sort -u)
# A dot stands for itself, and a star for the rest of a key.
known=$(grep -oP '"\K[a-z][\w.]*\*?(?=")' "$table" | sed 's/\./\\./g; s/\*$/.*/')

failed=0
if unknown=$(grep -vxf <(printf '%s\n' "$known" "${others[@]}") <<<"$keys"); then
  echo "argocd-settings.sh: keys that $table lacks: ${unknown//$'\n'/ }" >&2
  failed=1
fi
if unknown=$(grep -vxFf <(references "$environment") <<<"$wired" | grep -vE "$without_variable"); then
  printf 'argocd-settings.sh: variables that %s lacks:\n%s\n' "$environment" "$unknown" >&2
  failed=1
fi
((failed)) || echo "argocd-settings.sh: all $(wc -l <<<"$keys") keys are known"
exit "$failed"
