# shellcheck shell=bash disable=SC2154,SC2034  # hack/pods.sh sets the variables, and `application` reads the local one.
# Part of hack/pods/handover.sh: the steps that need another directly managed cluster, cluster-2.

second_secret=argocd-cluster-second

# Its name in Argo CD is edge-2, and it has the Application second.
manage_second_cluster() {
  local server
  [ -z "$(hub get secret $second_secret --ignore-not-found)" ] || return 0
  manage_directly second $second_secret edge-2
  second create namespace second
  application second guestbook second '.spec.project = "default"' | hub create --filename -
  second_deploys_by hub
  second_workloads >"$scratch/second_workloads"
  remember
}

second_workloads() { second --namespace second get deployment/guestbook configmap/guestbook --output 'jsonpath={..uid} {..generation}'; }

# Checks that the last commit arrives on cluster-2, by one side's controller.
second_deploys_by() { # hub|second
  local head
  head=$(git -C "$scratch/git" rev-parse HEAD)
  refresh second
  eventually says "^second .*$head" started_syncs "$1"
  eventually says "$head" hub get application second --output 'jsonpath={.status.history[*].revision}'
}

# The Application second follows the commits, too, so `nothing_has_changed` does not apply.
both_clusters_are_untouched() {
  is_as_remembered workloads
  is_as_remembered second_workloads
}

step_selector() {
  step "selector: one command moves two clusters, and one takes them back"
  manage_second_cluster
  paste_commands "$(tiphys agent add edge-2 --agent-context cluster-2)$quickly" >/dev/null
  hub label secret $second_secret region=eu
  quietly tiphys agent handover --selector region=eu
  is_direct
  second get application second

  hub label secret "$secret" region=eu
  quietly tiphys agent handover -l region=eu
  is_handed_over
  deploys_a_commit edge
  second_deploys_by second

  quietly tiphys agent handback -l region=eu
  is_direct
  says NotFound second get application second
  deploys_a_commit hub
  second_deploys_by hub
  both_clusters_are_untouched
  is_as_remembered declarations

  # The next step needs a cluster without an agent.
  helm uninstall tiphys-agent --kube-context cluster-2 --namespace argocd --wait
  second delete namespace argocd
  hub label secret $second_secret tiphys.io/candidate-agent-
}

# These are the commands of the guide as it was before `agent handover`, and people have them in their scripts.
step_old_guide() {
  step "old-guide: annotate, label and reconfigure still move a cluster"
  manage_second_cluster
  helm upgrade tiphys-principal manifests/helm/tiphys-principal --kube-context cluster-0 -n argocd --reuse-values --wait \
    --set params.principal.require-registration=false >/dev/null
  second create namespace argocd
  tiphys pki issue agent edge-3 --agent-context cluster-2
  tiphys agent values | helm install tiphys-agent manifests/helm/tiphys-agent --kube-context cluster-2 -n argocd \
    --wait --values - --set updateStrategy.minReadySeconds=0 >/dev/null
  eventually says '^edge-3 +connected' tiphys status
  hub annotate secret $second_secret argocd.argoproj.io/skip-reconcile=true
  hub label secret $second_secret argocd-agent.argoproj-labs.io/agent-name=edge-3
  eventually second get application second
  hub patch application second --type merge --patch '{"spec": {"destination": {"server": null, "name": "edge-2"}}}'
  tiphys agent reconfigure edge-3 --resource-proxy-server argocd-agent-resource-proxy:9090 --reissue-client-cert
  second delete clusterrolebinding argocd-manager
  eventually says '^0 errors' tiphys validate agent --agent-context cluster-2
  deploys_a_commit hub
  second_deploys_by second
  eventually says '^serving$' argocd app logs second
  both_clusters_are_untouched
}
