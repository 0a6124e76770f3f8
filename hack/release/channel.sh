#!/usr/bin/env bash
# Prints how a version is published, given the repository's tags on stdin:
#
#   latest       it is the highest version, and gets the image's tag `latest`
#   older        a higher version exists, as for a fix of an earlier release
#   prerelease   it has a suffix, such as -rc.1
#
#   git tag | hack/release/channel.sh 1.2.3
set -euo pipefail
version=${1:?usage: git tag | hack/release/channel.sh VERSION}

highest=$({ cat && echo "v$version"; } | sed -nE 's/^v([0-9]+\.[0-9]+\.[0-9]+)$/\1/p' | sort --version-sort | tail -n 1)
case $version in
  *-*) echo prerelease ;;
  "$highest") echo latest ;;
  *) echo older ;;
esac
