#!/usr/bin/env bash
# Packs the manifests of a release: the charts, and the kustomize bases with the CRDs and alerts. All of them name the pushed
# image, and link to the published manual.
#
#   hack/release/manifests.sh sha256:… dist
set -euo pipefail
digest=${1:?digest is missing} out=$(mkdir -p "${2:?output folder is missing}" && cd "$2" && pwd)
cd "$(dirname "${BASH_SOURCE[0]}")/../.."
source hack/release/names.sh
source hack/tools.sh
image=$RELEASE_IMAGE version=$RELEASE_VERSION
[[ $digest =~ ^sha256:[0-9a-f]{64}$ ]] || fail "$digest is not a SHA-256 digest"

scratch=$(mktemp -d)
trap 'rm -rf "$scratch"' EXIT
# The archive lacks the charts, so a link into one would lead nowhere.
cp --recursive --dereference manifests "$scratch/manifests"
# A path of the checkout is of no use to people who have only these files, least of all as an alert's runbook_url.
find "$scratch/manifests" -type f -exec sed -i -E "s|(\.\./)*docs/src/([a-z-]+)\.md|$RELEASE_MANUAL/\2.html|g" {} +
for chart in tiphys-principal tiphys-agent; do
  sed -i -e "s|^  repository: tiphys$|  repository: $image|" -e "s|^  digest: \"\"$|  digest: $digest|" \
    "$scratch/manifests/helm/$chart/values.yaml"
  helm package --destination "$out" "$scratch/manifests/helm/$chart"
  values=$(helm show values "$out/$chart-$version.tgz")
  [[ $values == *"repository: $image"* && $values == *"digest: $digest"* ]] || fail "$chart does not name the image: see its values.yaml"
done
find "$scratch/manifests/kustomize" -name install.yaml -exec sed -i "s|image: tiphys:$version$|image: $image@$digest|" {} +
! grep -rq "image: tiphys:" "$scratch/manifests/kustomize" || fail "a kustomize base has another version: run \`make generate\`"
tar --create --gzip --owner 0 --group 0 --sort name --exclude helm --file "$out/tiphys-manifests-$version.tar.gz" \
  --directory "$scratch" manifests
