# shellcheck shell=bash disable=SC2154  # hack/pods.sh sets the variables.
# Part of hack/pods.sh: the guide for a laptop, from the point where kind has created the clusters and loaded the image.

source hack/pods/their-argocd.sh
make_argocd_chart

step "the contexts that kind writes, and none of the other guides' variables"
hub config view --flatten --output json | jq '."current-context" = "kind-hub" | .contexts += [
  .contexts[] | del(.context.namespace) | .name |= ({"cluster-0": "kind-hub", "cluster-1": "kind-edge-1"}[.] // "unused-" + .)]' >"$scratch/kubeconfig"
export KUBECONFIG=$scratch/kubeconfig ARGOCD_CONFIG_DIR=$scratch/argocd-config
unset ARGOCD_AGENT_PRINCIPAL_CONTEXT ARGOCD_AGENT_AGENT_CONTEXT

# The nodes have neither Argo CD's chart nor the image under the name that kind would give it.
helm() {
  case $2 in
    argocd) command helm "$1" "$2" "$scratch/argo-cd" "${@:8}" ;;
    *) command helm "$@" --set "image.repository=$image" ;;
  esac
}

follow laptop '[123]\.'
step "the guide takes $commands commands before the one for the logs"
[ "$commands" -eq 5 ]
eventually says 'Synced +Healthy' tiphys apps guestbook
eventually has_tree_and_logs guestbook
eventually says '^0 errors' tiphys validate agent --agent-context kind-edge-1
