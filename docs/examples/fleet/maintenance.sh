#!/usr/bin/env bash
# Pauses all clusters while a command runs, and resumes them whether it succeeds or not:
#
#   maintenance.sh "update of the agents" kubectl --context edge-1 -n argocd rollout restart deploy/argocd-agent-agent
set -euo pipefail

[ $# -ge 2 ] || { echo "usage: $0 REASON COMMAND..." >&2; exit 2; }
reason=$1
shift

# Other pauses stay, also those of other runs of this script. It ends by itself if the script is killed.
name=maintenance-$(date +%s)-$$
resume() {
  local code=$? said
  # Somebody else may have ended it already.
  said=$(tiphys fleet resume --name "$name" 2>&1) || [[ $said == *"no pause is named"* ]] || code=1
  echo "$said" >&2
  exit $code
}
trap resume EXIT
tiphys fleet pause --name "$name" --reason "$reason" --for 4h --keep-ready --wait --ignore-away --ignore-advisory
"$@"
