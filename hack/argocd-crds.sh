#!/usr/bin/env bash
# Converts Argo CD's CRDs for the embedded control plane: hack/argocd-crds.sh ARGO-CD-CHECKOUT/manifests/crds
#
# Descriptions go. Statuses take any value, because clusters may run a newer Argo CD; so do nested generators and their
# templates, each of which repeats the whole schema.
set -euo pipefail
source=$(realpath -e "${1:?name the directory with the CRDs of Argo CD}")
cd "$(dirname "${BASH_SOURCE[0]}")/.."
source hack/tools.sh

convert() { kubectl patch --local --filename "$1" --type merge --patch '{}' --output "$2"; }
for kind in application appproject applicationset; do
  {
    echo "# Fields and types of Argo CD's CRD (https://github.com/argoproj/argo-cd, Apache-2.0), made by hack/argocd-crds.sh"
    convert "$source/$kind-crd.yaml" json | jq '
      {type: "object", "x-kubernetes-preserve-unknown-fields": true} as $free
      | .spec.versions[].schema.openAPIV3Schema.properties |= ((.status | values) = $free
        | (.spec.properties.generators.items.properties | values | .[].properties | values) |=
          ((.template | values) = $free | (.generators | values | .items) = $free))
      | del(.. | objects | .description | strings)' | convert - yaml
  } >"cli/src/daemon/embedded/crds/${kind}s.yaml"
done
