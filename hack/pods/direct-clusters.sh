# shellcheck shell=bash disable=SC2154  # hack/pods.sh sets the variables.
# Part of hack/pods.sh: an Argo CD that manages a cluster directly hands it to an agent, and no workload is replaced.

workloads() {
  edge get deployments,configmaps --all-namespaces --field-selector metadata.name=guestbook \
    --output 'jsonpath={range .items[*]}{.metadata.uid}{.metadata.deletionTimestamp}{"\n"}{end}'
}

follow first-cluster 'Before'
eventually hub get appproject default
manage_directly edge "$secret" production
hub label secret "$secret" env=production

step "an Application by the cluster's URL and one from an ApplicationSet; both prune, and delete their workloads with them"
spec='"project": "default", "source": {"repoURL": "'$repository'", "path": "guestbook"},
  "syncPolicy": {"automated": {"prune": true, "selfHeal": true}, "syncOptions": ["CreateNamespace=true"]}'
hub rollout status deployment argocd-repo-server --timeout 3m
hub apply --filename - <<JSON
{"apiVersion": "argoproj.io/v1alpha1", "kind": "Application",
 "metadata": {"name": "single", "finalizers": ["resources-finalizer.argocd.argoproj.io"]},
 "spec": {$spec, "destination": {"server": "$server", "namespace": "single"}}}
{"apiVersion": "argoproj.io/v1alpha1", "kind": "ApplicationSet", "metadata": {"name": "set"},
 "spec": {"generators": [{"clusters": {"selector": {"matchLabels": {"env": "production"}}}}],
  "template": {"metadata": {"name": "set-{{name}}"}, "spec": {$spec, "destination": {"server": "{{server}}", "namespace": "set"}}}}}
JSON
eventually is_deployed first single set
eventually hub wait applications --all --for 'jsonpath={.status.operationState.phase}=Succeeded' --timeout 0
workloads >"$scratch/before"
[ "$(wc -l <"$scratch/before")" -eq 4 ]

follow first-cluster '[12]\.'
follow direct-clusters '[0-9]'
edge delete clusterrolebinding argocd-manager
commit second
hub annotate applications --all argocd.argoproj.io/refresh=normal
eventually is_deployed second single set
eventually hub wait applications --all --for "jsonpath={.status.sync.revision}=$(git -C "$scratch/git" rev-parse HEAD)" --timeout 0
workloads | diff "$scratch/before" -

step "the principal may repair a cluster Secret of any name"
hub annotate secret "$secret" argocd.argoproj.io/skip-reconcile-
eventually says skip-reconcile hub get secret "$secret" --output 'jsonpath={.metadata.annotations}'

step "the cluster goes on alone, whatever is deleted at the control plane"
tiphys agent delete edge-1 --yes
hub delete applicationsets,applications --all --wait=false
commit third
edge annotate applications --all argocd.argoproj.io/refresh=normal
eventually is_deployed third single set
workloads | diff "$scratch/before" -
