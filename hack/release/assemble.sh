#!/usr/bin/env bash
# Completes the files of a release in DIRECTORY, which has the archives of the binaries: adds the manifests for the image with this
# digest, the README, and the checksums of all.
#
#   hack/release/assemble.sh sha256:… DIRECTORY
set -euo pipefail
digest=${1:?usage: hack/release/assemble.sh DIGEST DIRECTORY} out=$(cd "${2:?name a directory}" && pwd)
cd "$(dirname "${BASH_SOURCE[0]}")/../.."
source hack/release/names.sh

hack/release/manifests.sh "$digest" "$out"

# This README stands alone, so its links lead to the manual and to the repository.
sed -E -e '/^- No version is published yet/d' \
  -e "s|https://github.com/OWNER/tiphys|--branch v$RELEASE_VERSION $RELEASE_SOURCE tiphys|" \
  -e "s|\]\(docs/src/([a-z-]+)\.md|]($RELEASE_MANUAL/\1.html|g" \
  -e "s|\]\(docs/src/|]($RELEASE_MANUAL/|g" \
  -e "s|\]\(([^):#]+)\)|]($RELEASE_SOURCE/blob/v$RELEASE_VERSION/\1)|g" README.md >"$out/README.md"
! grep -E 'OWNER|[Nn]o (release|version is published)' "$out/README.md" >&2 || fail "the lines above are wrong in a release: adapt the patterns in this script"

cd "$out"
rm -f SHA256SUMS
sums=$(sha256sum -- *)
echo "$sums" >SHA256SUMS
