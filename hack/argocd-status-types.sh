#!/usr/bin/env bash
# Writes the types against which the principal checks statuses. Give it the CRDs of the oldest and the newest supported Argo CD:
#
#   hack/argocd-status-types.sh OLDEST/manifests/crds/application-crd.yaml NEWEST/manifests/crds/application-crd.yaml
set -euo pipefail
hack=$(dirname "$(realpath "$0")")
source "$hack/tools.sh"
: "${1:?name the CRDs of Applications}"

types=$(for crd; do kubectl patch --local --filename "$crd" --type merge --patch '{}' --output json; done |
  jq --slurp --compact-output --sort-keys '
    def types:
      if .["x-kubernetes-int-or-string"] then "int-or-string"
      elif .format == "date-time" then "time"
      elif .type == "array" then [.items | types]
      elif .additionalProperties then {"*": .additionalProperties | types}
      elif .type == "object" then .properties // {} | map_values(types)
      else .type end;
    reduce .[].spec.versions[].schema.openAPIV3Schema.properties.status as $status ({}; . * $status) | types')
echo "$types" >"$hack/../shared/model/src/argocd/status_types.json"
