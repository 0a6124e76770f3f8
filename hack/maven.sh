#!/usr/bin/env bash
# Prints a cached folder with the libraries that a pom.xml names. The first run fetches them from Maven Central: maven.sh POM
set -euo pipefail
"$(dirname "$(realpath "$0")")/packages.sh" default-jre-headless:java maven:mvn >&2

cache=${TIPHYS_CACHE:-${XDG_CACHE_HOME:-$HOME/.cache}/tiphys}
name=$(basename "$(dirname "$(realpath "$1")")")
libraries=$cache/$name-$(sha256sum <"$1" | cut -c1-12)
mkdir -p "$cache"
exec 9>"$cache/$name.lock"
flock 9
if [ ! -d "$libraries" ]; then
  echo "maven.sh: fetching $name into $libraries" >&2
  mvn --batch-mode --quiet --file "$1" dependency:copy-dependencies -DoutputDirectory="$libraries.new" >&2
  mv "$libraries.new" "$libraries"
fi
echo "$libraries"
