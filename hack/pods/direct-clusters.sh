# shellcheck shell=bash disable=SC2154  # hack/pods.sh sets the variables.
# Part of hack/pods.sh: an Argo CD that manages a cluster directly hands it to an agent, takes it back, and hands it over for good.
# No workload is touched, and nothing that people have written changes. hack/pods/handover.sh adds size and faults.

source hack/pods/direct-fixture.sh
source hack/pods/move-probes.sh
source hack/pods/argocd-views.sh

reaches_api_server() {
  local address=${server#https://}
  hub exec deployment/argocd-server -- nc -w 3 "${address%:*}" "${address##*:}" -e true
}

close_api_server() {
  reaches_api_server
  # The control plane's pods arrive with the address of their node.
  cluster_firewall --insert INPUT --source "$principal" --protocol tcp --dport "${server##*:}" --jump REJECT --reject-with tcp-reset
  is_refused 'terminated with exit code' reaches_api_server
}

move_by_the_guide() {
  follow direct-clusters '2\.'
  is_handed_over
  deploys_a_commit edge
  nothing_has_changed

  follow direct-clusters 'Go back'
  is_direct
  deploys_a_commit hub
  nothing_has_changed

  follow direct-clusters '2\.'
  is_handed_over
  follow direct-clusters '3\.'
  says NotFound hub get secret tiphys-direct-edge-1
  says NotFound edge --namespace kube-system get serviceaccount argocd-manager
  is_refused 'credentials' tiphys agent handback edge-1
  is_handed_over

  step "with the API server closed to the control plane, commits arrive and Argo CD's UI works"
  close_api_server
  deploys_a_commit edge
  shows_all_views
  opens_a_terminal
  eventually says '^0 errors' tiphys validate agent
}

# These versions cannot skip a cluster, so the control plane's controller has to stop altogether.
move_without_controller() {
  step "Argo CD $ARGOCD_VERSION: the command refuses until the controller has stopped"
  is_refused '3\.4' tiphys agent handover edge-1
  is_direct
  tiphys agent handover edge-1 --dry-run
  hub scale statefulset argocd-application-controller --replicas 0
  hub wait --for delete pod/argocd-application-controller-0 --timeout 5m
  tiphys agent handover edge-1
  is_handed_over
  deploys_a_commit edge
}

step "an Argo CD that manages the cluster directly"
install_argocd
deploy_applications
follow first-cluster '[12]\.'
log_in
remember

follow direct-clusters '1\.'
watch_for_two_controllers
eventually says '^edge-1 +(connected|candidate)' tiphys status
step "beside a candidate, the control plane goes on deploying"
deploys_a_commit hub
is_direct
nothing_has_changed

if [[ $ARGOCD_VERSION == 3.[23].* ]]; then move_without_controller; else move_by_the_guide; fi
nothing_has_changed
never_two_controllers

step "the principal may repair a cluster Secret of any name"
hub annotate secret "$secret" argocd.argoproj.io/skip-reconcile-
eventually says skipped secret_state

step "the cluster goes on alone, whatever is deleted at the control plane"
tiphys agent delete edge-1 --yes
hub delete applicationsets,applications --all --wait=false
commit last
edge annotate applications --all --overwrite argocd.argoproj.io/refresh=normal
eventually is_deployed last single set
workloads_are_untouched
