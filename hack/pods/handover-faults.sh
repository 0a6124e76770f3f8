# shellcheck shell=bash disable=SC2154  # hack/pods.sh sets the variables.
# Part of hack/pods/handover.sh: the command is killed, or the agent, its link or the principal fails, in the middle of a move.
#
# A MOMENT is the first sign of one of the command's steps.
#
#   handover   checking    the cluster has a preview Application
#              saved       the old credentials have their own Secret
#              skipped     the cluster Secret has skip-reconcile
#              assigned    it has the agent's label
#              copying     the cluster has an Application with automated sync
#   handback   restored    the cluster Secret has the candidate's label again
#              removing    one of the cluster's Applications is gone
#              unskipped   skip-reconcile is gone

# Prints a line for each change of the objects that show the moments, beginning with their present state.
watch_for() { # MOMENT
  local watch=(--namespace argocd --watch --output-watch-events --output)
  case $1 in
    checking | copying | removing)
      exec kubectl --context cluster-1 get applications "${watch[@]}" \
        'go-template={{.type}}{{with .object.spec.syncPolicy}}{{if .automated}} automated{{end}}{{end}}{{"\n"}}'
      ;;
    saved) exec kubectl --context cluster-0 get secrets --field-selector metadata.name=tiphys-direct-edge-1 "${watch[@]}" 'go-template={{.type}}{{"\n"}}' ;;
    *) exec kubectl --context cluster-0 get secret "$secret" "${watch[@]}" "go-template={{with .object}}$secret_state_template{{end}}"'{{"\n"}}' ;;
  esac
}

declare -A line_of=(
  [checking]=ADDED [saved]=ADDED [skipped]='candidate skipped' [assigned]='assigned skipped' [copying]='ADDED automated'
  [restored]='candidate skipped' [removing]='DELETED automated' [unskipped]=candidate
)

# Starts the command, sets `mover` to its process ID, and returns at the moment.
run_until() { # handover|handback MOMENT
  local changes watcher line
  exec {changes}< <(watch_for "$2")
  watcher=$!
  sleep 2
  tiphys agent "$1" edge-1 >"$scratch/interrupted" 2>&1 &
  mover=$!
  until [ "${line-}" = "${line_of[$2]}" ]; do
    read -r -t 5 -u "$changes" line || kill -0 $mover || {
      echo "$1 has ended before the moment $2: $(cat "$scratch/interrupted")" >&2
      return 1
    }
  done
  kill $watcher
  exec {changes}<&-
}

# Pods take seconds to end. The command is held meanwhile, because it could finish in that time.
stop_pods() { # SIDE DEPLOYMENT
  # The answer to the write that made the moment must arrive first, or that request would time out.
  sleep 0.5
  kill -STOP "$mover"
  $1 delete pods --selector "app.kubernetes.io/name=$2" --grace-period 1 --wait=false
  $1 scale deployment "$2" --replicas 0
  $1 delete pods --selector "app.kubernetes.io/name=$2" --grace-period 1
  kill -CONT "$mover"
}

# The cluster loses the principal and Git, without notice.
isolate_nodes() { # on|off
  local action=--delete
  [ "$1" = off ] || action=--insert
  if [ "${NODES:-}" = kind ]; then
    cluster_firewall --table raw "$action" PREROUTING --source "$principal" --jump DROP
  else
    # Isolated ports of the bridge reach the API servers, but not each other.
    require_own_network
    bridge link set dev node-0 isolated "$1"
    bridge link set dev node-1 isolated "$1"
  fi
}

begin_fault() { # FAULT
  case $1 in
    kill) kill -KILL "$mover" || echo "pods.sh: the command has ended before it could be killed" ;;
    agent) stop_pods edge argocd-agent-agent ;;
    link) isolate_nodes on ;;
    principal) stop_pods hub argocd-agent-principal ;;
  esac
}

end_fault() { # FAULT
  case $1 in
    kill) ;;
    agent) edge scale deployment argocd-agent-agent --replicas 1 ;;
    link) isolate_nodes off ;;
    principal) hub scale deployment argocd-agent-principal --replicas 2 && hub rollout status deployment argocd-agent-principal --timeout 5m ;;
  esac
}

nobody_deploys() { [[ $(secret_state) == *skipped && -z $(edge get applications --output 'jsonpath={..syncPolicy.automated}') ]]; }

# Without a principal, `tiphys status` can only say that it has none. If the cluster is assigned, it shows that the agent is missing.
status_shows_that_nobody_deploys() { # FAULT
  local words='no controller deploys'
  [ "$1" != principal ] || words+='|no principal|does not run'
  [[ $(secret_state) != assigned* ]] || words+='|disconnected'
  ! nobody_deploys || says "$words" tiphys status
}

# Interrupts one command, checks who deploys meanwhile, and repeats the command.
interrupt() { # FAULT handover|handback MOMENT
  local fault=$1 command=$2 is_commit_waiting=false
  case $command,$(secret_state) in
    handover,assigned*) hand_back ;;
    handback,candidate*) hand_over ;;
  esac
  step "$fault: during the $command, at the moment $3"
  run_until "$command" "$3"
  begin_fault "$fault"
  # The parts that still run get the time to do what they would.
  sleep 10
  echo "pods.sh: the Secret is '$(secret_state)', the cluster has $(copies | wc -l) Applications, and the command's last line is: $(tail -n 1 "$scratch/interrupted")"
  if nobody_deploys; then
    eventually status_shows_that_nobody_deploys "$fault"
    push_commit
    refresh single drifted
    is_commit_waiting=true
    sleep 5
    [ -z "$(sides_that_synced single)" ]
  elif [[ $(secret_state) != *skipped ]]; then
    deploys_a_commit hub
  fi
  workloads_are_untouched

  end_fault "$fault"
  # A command that was not killed may finish or fail. Either way, the repeated one must end the move.
  wait "$mover" || echo "pods.sh: the interrupted command has ended with $?: $(tail -n 1 "$scratch/interrupted")"
  if [ "$command" = handover ]; then hand_over; else hand_back; fi
  # A repeated handover begins anew, so the control plane may deploy the waiting commit.
  ! $is_commit_waiting || is_deployed_by 'hub|edge'
  if [ "$command" = handover ]; then deploys_a_commit edge; else deploys_a_commit hub; fi
  nothing_has_changed
  never_two_controllers
}

interrupt_at() { # FAULT MOMENT...
  local moment
  for moment in "${@:2}"; do
    case $moment in
      restored | removing | unskipped) interrupt "$1" handback "$moment" ;;
      *) interrupt "$1" handover "$moment" ;;
    esac
  done
  hand_back
}

step_kill() { interrupt_at kill checking restored saved removing skipped unskipped assigned copying; }
step_agent() { interrupt_at agent checking restored copying removing; }
step_principal() { interrupt_at principal checking restored skipped removing copying; }

step_link() { interrupt_at link skipped restored; }

step_busy() {
  step "busy: the handover waits for a running sync"
  # The sync waits for the first wave, whose pod has no node until that gets a label.
  write_source busy/first.json "$(edge create deployment busy --image localhost/tools:test --dry-run=client --output json |
    jq 'del(.metadata.namespace) | .spec.template.spec += {nodeSelector: {ready: "true"}, terminationGracePeriodSeconds: 0}')"
  write_source busy/second.yaml "$(configmap busy 'argocd.argoproj.io/sync-wave: "1"')"
  deploys_a_commit hub
  # With the port, the repo-server takes this for another repository. So this Application's check renews nothing in its cache.
  application busy busy default ".spec.source.repoURL = \"git://$principal:9418/apps\"" | hub create --filename -
  eventually edge --namespace default get deployment busy
  remember
  run_until handover checking
  sleep 10
  says '^candidate$' secret_state
  # The cluster's repo-server has cached the commit before this one, and must not go back to it.
  deploys_a_commit hub
  edge label nodes --all ready=true
  wait "$mover" || { cat "$scratch/interrupted" >&2 && return 1; }
  is_handed_over
  says '^Succeeded$' hub get application busy --output 'jsonpath={.status.operationState.phase}'
  edge --namespace default get configmap busy
  workloads_are_untouched
  sleep 5
  has_history
  hand_back
  hub delete application busy
  edge label nodes --all ready-
}

# A repo-server caches for minutes which commit a branch points to, and only a requested refresh asks Git again.
step_recent() {
  step "recent: the handback does not return to the commit that the control plane has seen last"
  deploys_a_commit hub
  hand_over
  deploys_a_commit edge
  run_until handback unskipped
  # Any write makes the controller compare the Application.
  sleep 0.5
  hub annotate application single --overwrite "touched=$revision"
  wait "$mover" || { cat "$scratch/interrupted" >&2 && return 1; }
  deploys_a_commit hub
  nothing_has_changed
}
