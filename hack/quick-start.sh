#!/usr/bin/env bash
# Runs the section "Run outside Kubernetes" of docs/src/outside-kubernetes.md on real API servers. Fails if a command fails, or if
# the section has more than fifteen commands.
#
#   cargo build
#   hack/kube.sh up --clusters 2 --crds manifests/crds -- hack/quick-start.sh target/debug
#
# A comment before a block of the page sets its kind: `terminals` runs each paragraph in a terminal of its own, `until`
# repeats the block until it succeeds, and `elsewhere` is skipped. Other blocks run once.
set -euo pipefail
programs=$(cd "${1:?usage: hack/quick-start.sh FOLDER-OF-TIPHYS}" && pwd)
cd "$(dirname "${BASH_SOURCE[0]}")/.."
page=docs/src/outside-kubernetes.md
limit=15

scratch=$(mktemp -d)
running=()
end() {
  local code=$?
  [ ${#running[@]} -eq 0 ] || kill "${running[@]}" 2>/dev/null || true
  wait
  [ $code -eq 0 ] || tail -n 20 "$scratch"/terminal-*.log >&2 || true
  rm -rf "$scratch"
}
trap end EXIT
export PATH=$programs:$PATH
awk -v folder="$scratch" -v headings='Run outside Kubernetes$' -f hack/blocks.awk "$page"
cd "$scratch"

# Count commands as a user would: without changes of folder, assignments and traps.
commands=0
count() {
  case $BASH_COMMAND in
    cd\ * | mkdir\ * | [a-z]*=* | eval\ * | trap\ *) ;;
    *) commands=$((commands + 1)) ;;
  esac
}
for block in "$scratch"/[0-9]*.sh; do
  case $block in
    *-elsewhere.sh) ;;
    *-terminals.sh)
      csplit --quiet --elide-empty-files --suppress-matched --prefix "$block." "$block" '/^$/' '{*}'
      for terminal in "$block".*; do
        commands=$((commands + 1))
        bash -euo pipefail -c "exec $(cat "$terminal")" >"$scratch/terminal-${#running[@]}.log" 2>&1 &
        running+=($!)
      done
      ;;
    *-until.sh)
      commands=$((commands + $(grep -cE '^[a-z]' "$block")))
      for attempt in {1..60}; do
        bash -euo pipefail "$block" && break
        [ "$attempt" -lt 60 ] || { echo "quick-start.sh: a command failed 60 times: $(cat "$block")" >&2; exit 1; }
        sleep 1
      done
      ;;
    *)
      cat "$block" >&2
      trap count DEBUG
      eval "$(cat "$block")"
      trap - DEBUG
      ;;
  esac
done
for terminal in "${running[@]}"; do
  kill -0 "$terminal" || { echo "quick-start.sh: a process of the guide has ended unexpectedly" >&2; exit 1; }
done
[ "$commands" -ge 5 ] || { echo "quick-start.sh: only $commands commands found in $page" >&2; exit 1; }
[ "$commands" -le "$limit" ] || { echo "quick-start.sh: $commands commands, the limit is $limit" >&2; exit 1; }
echo "quick-start.sh: ok, $commands commands"
