#!/usr/bin/env bash
# Becomes COMMAND in a cgroup with a memory limit and without swap: limited.sh NAME BYTES COMMAND...
# With cgroup v1, it needs root, and `limited.sh NAME` removes the empty group.
set -euo pipefail

own=$(awk -F: '$2 ~ /(^|,)memory(,|$)/ {print $3}' /proc/self/cgroup)
if [ -z "$own" ]; then
  [ $# -gt 1 ] || exit 0
  [ "$(id -u)" = 0 ] && manager=--system || manager=--user
  XDG_RUNTIME_DIR=/run/user/$(id -u) exec systemd-run "$manager" --quiet --scope --property "MemoryMax=$2" --property MemorySwapMax=0 "${@:3}"
fi
# In a container, the mount begins at the own group.
group=/sys/fs/cgroup/memory$own
[ -d "$group" ] || group=/sys/fs/cgroup/memory
group=$group/$1
[ $# -gt 1 ] || exec rmdir "$group"
mkdir -p "$group"
echo "$2" >"$group/memory.limit_in_bytes"
echo 0 >"$group/memory.swappiness"
echo $$ >"$group/cgroup.procs"
exec "${@:3}"
