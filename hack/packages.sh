#!/usr/bin/env bash
# Installs those of the named Debian or Ubuntu packages that are missing. Uses sudo unless it runs as root.
#
# PACKAGE:COMMAND also accepts that command from elsewhere, such as the runc of Docker's own packages, which conflict with these.
set -euo pipefail

command -v dpkg-query >/dev/null || { echo "packages.sh: this is not Debian or Ubuntu; install the equivalents of: $*" >&2; exit 1; }
missing=()
for wanted; do
  package=${wanted%:*}
  [[ $wanted != *:* ]] || ! command -v "${wanted#*:}" >/dev/null || continue
  [[ $(dpkg-query --show --showformat '${Status}' "$package" 2>/dev/null) == *" installed" ]] || missing+=("$package")
done
[ ${#missing[@]} -gt 0 ] || exit 0

# apt-get fails instead of waiting for another task.
exec {lock}<"$0"
flock "$lock"
echo "packages.sh: installing ${missing[*]}" >&2
apt=(env DEBIAN_FRONTEND=noninteractive apt-get -qq)
[ "$(id -u)" = 0 ] || apt=(sudo "${apt[@]}")
"${apt[@]}" update
# A service that a package starts must not inherit the lock.
"${apt[@]}" install --yes --no-remove --no-install-recommends "${missing[@]}" >/dev/null {lock}<&-
