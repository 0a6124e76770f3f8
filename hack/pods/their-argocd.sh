# shellcheck shell=bash disable=SC2154  # hack/pods.sh sets the variables.
# Part of hack/pods/first-cluster.sh: an Argo CD that is a Helm release, and that has Applications of its own.

# As with the community's chart under the release name cd, Services and Deployments have that prefix, the release owns the addresses
# in argocd-cmd-params-cm, and the server takes server.extraArgs.
make_argocd_chart() {
  local chart=$scratch/argo-cd
  mkdir -p "$chart/templates"
  echo '{apiVersion: v2, name: argo-cd, version: 1.0.0}' >"$chart/Chart.yaml"
  hub label --local --filename "$scratch/install.yaml" "app.kubernetes.io/version=v$ARGOCD_VERSION" --output json >"$scratch/install.json"
  jq 'select(.kind == "CustomResourceDefinition")' "$scratch/install.json" | hub apply --server-side --filename -
  jq -r 'select(.kind != "CustomResourceDefinition")
    | if .kind == "Service" or .kind == "Deployment" then .metadata.name |= "cd-" + . else . end
    | if .metadata.name == "argocd-cmd-params-cm"
      then .data = {"redis.server": "cd-argocd-redis:6379", "repo.server": "cd-argocd-repo-server:8081"} else . end
    | "---\n# \(.kind)\n" + tojson' "$scratch/install.json" |
    sed 's|"/usr/local/bin/argocd-server"|&{{ range (.Values.server).extraArgs }},{{ quote . }}{{ end }}|' >"$chart/templates/all.yaml"
}

release_argocd() { # VALUES
  helm upgrade --install cd "$scratch/argo-cd" --kube-context cluster-0 -n argocd --create-namespace --reset-values --values - <<<"$1"
  hub rollout status deployments --selector app.kubernetes.io/part-of=argocd --timeout 5m
}

has_tree_and_logs() { # APPLICATION
  says 'Pod/guestbook' argocd app get "$1" --output tree && says '^serving$' argocd app logs "$1"
}

# Prints the HTTP status with which Argo CD's API answers for each node of an Application's tree, and its kind.
open_nodes() { # APPLICATION [METHOD]
  local api=https://$argocd_address/api/v1/applications/$1 token kind query
  token=$(sed -n 's/.*auth-token: //p' "$scratch/argocd")
  ask() { curl --silent --insecure --header "Authorization: Bearer $token" --header 'Content-Type: application/json' "$@"; }
  ask "$api/resource-tree" |
    jq -r '.nodes[] | "\(.kind) resourceName=\(.name)&kind=\(.kind)&version=\(.version)&group=\(.group // "")&namespace=\(.namespace // "")"' |
    while read -r kind query; do
      ask --request "${2:-GET}" --output /dev/null --write-out "%{http_code} $kind\n" "$api/resource?$query"
    done | sort | paste --serial --delimiters ' '
}

# Deploys kinds that Kubernetes' role view lacks. The custom resource gets a pod, as from an operator.
deploy_database() {
  mkdir "$scratch/git/database"
  cat >"$scratch/git/database/all.yaml" <<'YAML'
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: databases.example.com}
spec:
  group: example.com
  scope: Namespaced
  names: {kind: Database, plural: databases}
  versions: [{name: v1, served: true, storage: true, schema: {openAPIV3Schema: {type: object}}}]
---
{apiVersion: example.com/v1, kind: Database, metadata: {name: db}}
---
{apiVersion: rbac.authorization.k8s.io/v1, kind: Role, metadata: {name: db}}
---
{apiVersion: rbac.authorization.k8s.io/v1, kind: ClusterRole, metadata: {name: db}}
---
{apiVersion: v1, kind: Secret, metadata: {name: db}}
YAML
  commit first
  argocd app create database --repo "$repository" --revision "$(git -C "$scratch/git" rev-parse HEAD)" --path database \
    --dest-name edge-1 --dest-namespace default --sync-policy automated
  eventually edge --namespace default get database db
  edge --namespace default run db --image localhost/tools:test --overrides "$(edge --namespace default get database db --output json |
    jq '{metadata: {ownerReferences: [{apiVersion, kind, name: "db", uid: .metadata.uid}]}}')"
}

# Runs the remedy that `tiphys validate` prints for a check, and waits until no error is left.
paste_remedy() { # CHECK
  local remedy
  eventually says "^error .* $1\$" tiphys validate agent
  remedy=$({ tiphys validate agent --output json || true; } | jq -er --arg check "$1" 'first(.findings[] | select(.check == $check)).remedy')
  paste_commands "$remedy" >/dev/null
  eventually tiphys validate agent
}
