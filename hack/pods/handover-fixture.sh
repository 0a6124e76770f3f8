# shellcheck shell=bash disable=SC2154,SC2034  # hack/pods.sh sets the variables, and the steps read `quickly`.
# Part of hack/pods/handover.sh: puts the cluster's URL wherever Argo CD takes one, and adds to hack/pods/direct-fixture.sh:
#
#   frozen     is OutOfSync, because a sync window denies all syncs to the URL
#   excluded   has a LimitRange in Git, which an exclusion for the URL keeps off the cluster
#   bulk-N     have one ConfigMap each

# The option shortens each `rollout status` by a minute, and later upgrades keep it.
quickly=' --set updateStrategy.minReadySeconds=0'

second() { kubectl --context cluster-2 --namespace argocd "$@"; }

name_url_in_settings() {
  local side
  for side in hub edge second; do
    $side --namespace kube-system create serviceaccount deployer
    $side create clusterrolebinding deployer --clusterrole cluster-admin --serviceaccount kube-system:deployer
  done
  hub patch appproject default --type merge \
    --patch 'spec: {destinationServiceAccounts: [{server: "*", namespace: "*", defaultServiceAccount: "kube-system:deployer"}]}'
  # A usual interval, in the place of the short one of the tests' image. A cluster would not be sent the default, 2m.
  hub patch configmap argocd-cm --patch-file /dev/stdin <<YAML
data:
  timeout.reconciliation: 3m
  accounts.operator: apiKey
  application.sync.impersonation.enabled: "true"
  resource.exclusions: '[{apiGroups: [""], kinds: [LimitRange], clusters: ["$server"]}]'
YAML
  hub patch configmap argocd-rbac-cm --patch "data: {policy.csv: 'p, operator, clusters, get, $server, allow'}"
  hub rollout restart statefulset/argocd-application-controller deployment/argocd-repo-server
  hub rollout status deployments,statefulsets --timeout 5m
}

have_synced_once() { hub get applications --output json | jq -e 'all(.items[].status; .history and .health.status == "Healthy")'; }

deploy_more_applications() {
  local number bulk=$((count - 6))
  write_source excluded/settings.yaml "$(configmap settings)"
  write_source excluded/limits.yaml '{apiVersion: v1, kind: LimitRange, metadata: {name: excluded}, spec: {limits: []}}'
  for ((number = 0; number < bulk; number++)); do write_source "bulk/$number/settings.yaml" "$(configmap "settings-$number")"; done
  deploys_a_commit hub
  create_namespaces frozen excluded bulk limited
  hub patch appproject shop --type json --patch "[{op: add, path: /spec/destinationServiceAccounts/0,
    value: {server: '$server', namespace: limited, defaultServiceAccount: 'kube-system:nobody'}}]"
  {
    project frozen
    application frozen guestbook frozen '.spec.project = "frozen"'
    application excluded excluded excluded
    application bulk bulk bulk "range($bulk) as \$number"' | .metadata.name += "-\($number)" | .spec.source.path += "/\($number)"'
  } | hub create --filename - >/dev/null
  eventually have_synced_once
  hub patch appproject frozen --type merge --patch "spec: {syncWindows: [{kind: deny, schedule: '* * * * *', duration: 1h, clusters: ['$server']}]}"
  deploys_a_commit hub
  refresh frozen
  eventually says '^OutOfSync$' sync_status frozen
}

# These two run the commands without faults. A line for each Application would drown the log, so it is shown only on failure.
hand_over() { # [OPTION...]
  quietly tiphys agent handover edge-1 "$@"
  is_handed_over
}

hand_back() {
  quietly tiphys agent handback edge-1
  is_direct
}

quietly() { "$@" >"$scratch/printed" 2>&1 || { cat "$scratch/printed" >&2 && return 1; }; } # COMMAND...
