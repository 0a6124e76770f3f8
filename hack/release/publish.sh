#!/usr/bin/env bash
# Pushes the charts in DIRECTORY, and creates the release on GitHub with all its files. CHANNEL is the output of channel.sh.
#
#   hack/release/publish.sh CHANNEL DIRECTORY
#
# Needs gh, and GH_TOKEN with permission to write contents and packages.
set -euo pipefail
channel=${1:?usage: hack/release/publish.sh CHANNEL DIRECTORY} out=$(cd "${2:?name a directory}" && pwd)
cd "$(dirname "${BASH_SOURCE[0]}")/../.."
source hack/release/names.sh
source hack/tools.sh

case $channel in
  latest) marks=(--latest) ;;
  older) marks=(--latest=false) ;;
  prerelease) marks=(--latest=false --prerelease) ;;
  *) fail "$channel is none of latest, older and prerelease" ;;
esac
helm registry login "${RELEASE_IMAGE%%/*}" --username "${GITHUB_ACTOR:?}" --password-stdin <<<"${GH_TOKEN:?}"
for chart in "$out"/*.tgz; do helm push "$chart" "$RELEASE_CHARTS"; done
gh release create "v$RELEASE_VERSION" --verify-tag --generate-notes "${marks[@]}" "$out"/*
