#!/usr/bin/env bash
# Checks the systemd units with systemd-analyze, and limits the exposure scores of the agents.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

# Of 100. The remaining points are for network access, which an agent needs.
limit=20
root=$(mktemp -d)
trap 'rm -rf "$root"' EXIT
mkdir -p "$root/etc/systemd/system" "$root/usr/local/bin"
cp manifests/systemd/*.service "$root/etc/systemd/system/"
# systemd-analyze checks that the units' program exists.
printf '#!/bin/sh\n' >"$root/usr/local/bin/tiphys"
chmod +x "$root/usr/local/bin/tiphys"

said=$(systemd-analyze verify --recursive-errors=no --root="$root" "$root"/etc/systemd/system/*.service 2>&1) || {
  echo "unit: $said" >&2
  exit 1
}
[ -z "$said" ] || { echo "unit: $said" >&2; exit 1; }
for unit in tiphys-agent tiphys-machine; do
  systemd-analyze security --offline=yes --threshold="$limit" --no-pager "$PWD/manifests/systemd/$unit.service" | tail -n 1
done
