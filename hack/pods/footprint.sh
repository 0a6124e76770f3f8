# shellcheck shell=bash disable=SC2154  # hack/pods.sh sets the variables.
# Part of hack/pods.sh: the memory of all that a cluster runs, at rest with 20 Applications, for each choice of rendering. The nodes'
# processes must be visible here. REST is the time in seconds between the last sync and the measurement.

# Prints the resident memory of each pod, in all and without the code of its binaries.
measure() { # RENDERING
  local component uid processes
  sleep "${REST:-150}"
  edge get pods --output json | jq -r '.items[].metadata | "\(.labels."app.kubernetes.io/component") \(.uid)"' |
    while read -r component uid; do
      # With systemd, the names of cgroups have underscores. Other processes can end during the search.
      processes=$(grep -lsE "pod${uid//-/[-_]}" /proc/[0-9]*/cgroup || true)
      # shellcheck disable=SC2086
      awk -v name="$component" '/^VmRSS/ { all += $2 } /^RssAnon/ { own += $2 } END { print name, all, own }' ${processes//cgroup/status} </dev/null
    done |
    awk -v rendering="$1" 'function show(name, all, own) {
        printf "footprint: %s: %s: %.0f MB resident, %.0f MB without code\n", rendering, name, all * 1024 / 1e6, own * 1024 / 1e6 }
      !$2 { exit 1 } { show($1, $2, $3); all += $2; own += $3 } END { show("all", all, own) }'
}

are_all_synced() {
  edge get applications --output json | jq -e --arg since "$1" '.items | length == 20 and all(.status
    | .sync.status == "Synced" and .health.status == "Healthy" and .reconciledAt > $since)'
}

follow first-cluster 'Before'
# This replaces the short interval of the tests' image. Argo CD's default of 120s would not be sent to the cluster.
hub patch configmap argocd-cm --patch '{"data": {"timeout.reconciliation": "121s"}}'
follow first-cluster '[123]\.'

step "20 Applications with 30 resources each"
mkdir "$scratch/git/thirty"
jq --null-input '{apiVersion: "v1", kind: "List", items: [range(30) | {apiVersion: "v1", kind: "ConfigMap",
  metadata: {name: "settings-\(.)"}, data: {text: ("x" * 1000)}}]}' >"$scratch/git/thirty/all.json"
commit thirty
jq --null-input --arg repository "$repository" 'range(20) | {apiVersion: "argoproj.io/v1alpha1", kind: "Application",
  metadata: {name: "app-\(.)"}, spec: {project: "default", source: {repoURL: $repository, path: "thirty"},
    destination: {name: "edge-1", namespace: "app-\(.)"}, syncPolicy: {automated: {}, syncOptions: ["CreateNamespace=true"]}}}' |
  hub create --filename - >/dev/null

for rendering in cluster control-plane; do
  step "rendering: $rendering"
  paste_commands "$(tiphys agent upgrade edge-1 --rendering $rendering) --wait" >/dev/null
  since=$(date -u +%FT%TZ)
  hub annotate applications --all --overwrite argocd.argoproj.io/refresh=normal >/dev/null
  wait_seconds=400 eventually are_all_synced "$since"
  measure $rendering
done
