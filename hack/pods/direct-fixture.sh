# shellcheck shell=bash disable=SC2154,SC2034  # hack/pods.sh sets the variables, and the probes read set_application.
# Part of hack/pods/direct-clusters.sh and hack/pods/handover.sh: an Argo CD that manages cluster-1 directly, under the name
# production. All Applications sync automatically, prune, and delete their workloads when they are deleted.
#
#   single    deploys each new commit
#   set-URL   does so too; an ApplicationSet derives its name from the cluster's URL
#   hooks     names the cluster instead of its URL, and has a hook for each phase of a sync and of a deletion
#   drifted   has no selfHeal, and its ConfigMap was edited on the cluster
#
# The workloads are in the namespaces with the label `fixture`, so that the probes can find them.

write_source() { mkdir -p "$scratch/git/${1%/*}" && printf '%s\n' "${@:2}" >"$scratch/git/$1"; } # FILE LINE...
configmap() { echo "{apiVersion: v1, kind: ConfigMap, metadata: {name: $1, annotations: {${2-}}}, data: {message: from Git}}"; } # NAME [ANNOTATION]

create_namespaces() { # NAME...
  printf -- '---\n{apiVersion: v1, kind: Namespace, metadata: {name: %s, labels: {fixture: "true"}}}\n' "$@" | edge apply --filename -
}

# Prints an Application that deploys a directory into a namespace.
application() { # NAME DIRECTORY NAMESPACE [JQ FILTER that changes it]
  jq --null-input --arg name "$1" --arg path "$2" --arg namespace "$3" --arg repository "$repository" --arg server "$server" '{
    apiVersion: "argoproj.io/v1alpha1", kind: "Application",
    metadata: {name: $name, finalizers: ["resources-finalizer.argocd.argoproj.io"]},
    spec: {project: "shop", source: {repoURL: $repository, path: $path}, destination: {server: $server, namespace: $namespace},
      syncPolicy: {automated: {prune: true, selfHeal: true}}, revisionHistoryLimit: 100}} | '"${4:-.}"
}

# Prints an AppProject that may deploy only to the cluster's URL, and does so as the ServiceAccount deployer if Argo CD impersonates.
project() { # NAME [JQ FILTER that changes it]
  jq --null-input --arg name "$1" --arg server "$server" '{
    apiVersion: "argoproj.io/v1alpha1", kind: "AppProject", metadata: {name: $name},
    spec: {sourceRepos: ["*"], destinations: [{server: $server, namespace: "*"}],
      destinationServiceAccounts: [{server: $server, namespace: "*", defaultServiceAccount: "kube-system:deployer"}]}} | '"${2:-.}"
}

sync_status() { hub get application "$1" --output 'jsonpath={.status.sync.status}'; } # APPLICATION

have_all_synced() {
  hub get applications --output json | jq -e 'all(.items[].status;
    .operationState.phase == "Succeeded" and .sync.status == "Synced" and .health.status == "Healthy")'
}

install_argocd() {
  # No step needs Dex or notifications, and their start would take most of a minute.
  hub create namespace argocd
  hub apply --server-side --filename "$scratch/install.yaml" >/dev/null
  hub scale deployments argocd-{dex-server,notifications-controller} --replicas 0
  hub patch configmap argocd-cm --patch '{"data": {"exec.enabled": "true"}}'
  hub rollout status deployments,statefulsets --timeout 5m
  eventually hub get appproject default
  manage_directly edge "$secret" production
  hub label secret "$secret" env=production
}

deploy_applications() {
  local hook
  write_source hooks/settings.yaml "$(configmap settings)"
  # Argo CD deletes and creates a hook each time that it runs it, so its UID shows every run.
  for hook in PreSync PostSync PreDelete PostDelete; do
    write_source "hooks/$hook.yaml" "$(configmap "${hook,,}" "argocd.argoproj.io/hook: $hook")"
  done
  write_source drifted/settings.yaml "$(configmap settings)"
  commit first
  git -C "$scratch/git" rev-parse HEAD >"$scratch/history"
  # A new commit rightly syncs an Application that has drifted, so that one follows a branch of its own.
  git -C "$scratch/git" push --quiet "$repository" main:stable
  create_namespaces single set hooks drifted
  {
    project shop
    application single guestbook single
    application hooks hooks hooks '.spec.destination = {name: "production", namespace: "hooks"}'
    application drifted drifted drifted '.spec.source.targetRevision = "stable" | del(.spec.syncPolicy.automated.selfHeal)'
    application 'set-{{.server | slugify}}' guestbook set '.spec.destination.server = "{{.server}}" | {
      apiVersion, kind: "ApplicationSet", metadata: {name: "set"},
      spec: {goTemplate: true, generators: [{clusters: {selector: {matchLabels: {env: "production"}}}}], template: {metadata, spec}}}'
  } | hub create --filename -
  eventually is_deployed first single set
  eventually have_all_synced
  edge --namespace drifted patch configmap settings --patch '{"data": {"message": "by hand"}}'
  eventually says '^OutOfSync$' sync_status drifted
  set_application=$(hub get applications --output name | grep -o 'set-.*')
}
