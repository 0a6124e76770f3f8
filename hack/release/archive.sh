#!/usr/bin/env bash
# Packs the binaries in DIRECTORY, with links by the names of argocd-agent's. Refuses binaries that were not built for this release.
#
#   hack/release/archive.sh DIRECTORY dist/tiphys-linux-amd64.tar.gz
set -euo pipefail
binaries=$(cd "${1:?usage: hack/release/archive.sh DIRECTORY ARCHIVE}" && pwd)
archive=$(cd "$(dirname "${2:?name the archive}")" && pwd)/${2##*/}
cd "$(dirname "${BASH_SOURCE[0]}")/../.."
source hack/release/names.sh

version=$("$binaries/tiphys" version --short)
[ "$version" = "$RELEASE_VERSION" ] || fail "the binary has version $version, not $RELEASE_VERSION: build it from this commit"
LC_ALL=C grep -qaF "$TIPHYS_AGENT_CHART" "$binaries/tiphys" ||
  fail "the binary would print a chart of the checkout: build it with TIPHYS_AGENT_CHART=$TIPHYS_AGENT_CHART"

scratch=$(mktemp -d)
trap 'rm -rf "$scratch"' EXIT
mkdir "$scratch/bin"
cp "$binaries/tiphys" "$binaries/tiphys-keeper" "$scratch/bin"
for name in argocd-agent argocd-agentctl; do ln -s tiphys "$scratch/bin/$name"; done
# On macOS, GNU tar is named gtar.
"$(command -v gtar || echo tar)" --create --gzip --owner 0 --group 0 --sort name --mtime "@$(git log -1 --format=%ct)" \
  --file "$archive" --directory "$scratch" bin
