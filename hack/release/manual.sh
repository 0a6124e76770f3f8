#!/usr/bin/env bash
# Builds the manual as a web site, with the examples that it links to. Replaces the content of DIRECTORY.
#
#   hack/release/manual.sh DIRECTORY
set -euo pipefail
out=$(mkdir -p "${1:?usage: hack/release/manual.sh DIRECTORY}" && cd "$1" && pwd)
cd "$(dirname "${BASH_SOURCE[0]}")/../.."
source hack/tools.sh
provide mdbook=0.5.2

scratch=$(mktemp -d)
trap 'rm -rf "$scratch"' EXIT
cp --recursive docs/book.toml docs/src "$scratch"
# mdBook publishes only the files below its directory of pages.
cp --recursive --dereference docs/examples "$scratch/src"
sed -i 's|](\.\./examples/|](examples/|g' "$scratch"/src/*.md
if grep -nF '](../' "$scratch"/src/*.md >&2; then
  echo "manual.sh: the links above would lead out of the site: link only to pages and to docs/examples" >&2
  exit 1
fi
mdbook build "$scratch" --dest-dir "$out"
