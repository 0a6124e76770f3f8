# shellcheck shell=bash disable=SC2154  # hack/pods.sh sets the variables.
# Part of hack/pods/same-as-direct.sh: a control plane whose Argo CD is not the stock one, and Applications that depend on that.
# hack/pods/handover-gaps.sh uses its private repositories and its plugin.

private=http://$principal:8600
applications=(private dependency plugin custom rewritten other-namespace cluster-wide)

# Serves Git and a Helm repository over HTTP, only to the user git with the password secret.
serve_privately() {
  local www=$scratch/www
  mkdir -p "$www"/{cgi-bin,charts} "$scratch/library/templates"
  printf '%s\n' '#!/bin/sh' 'GIT_PROJECT_ROOT=/tmp GIT_HTTP_EXPORT_ALL=1 exec /usr/local/bin/git-http-backend' >"$www/cgi-bin/git"
  chmod 755 "$www/cgi-bin/git"
  echo '/:git:secret' >"$www/httpd.conf"
  echo '{apiVersion: v2, name: library, version: 1.0.0}' >"$scratch/library/Chart.yaml"
  echo '{apiVersion: v1, kind: ConfigMap, metadata: {name: from-dependency}}' >"$scratch/library/templates/all.yaml"
  helm package "$scratch/library" --destination "$www/charts"
  helm repo index "$www/charts"
  tar --create --directory "$scratch" www |
    hub --namespace default exec -i git -- sh -c 'tar x -C /tmp && httpd -p 8600 -h /tmp/www -c /tmp/www/httpd.conf >/dev/null 2>&1'
}

# Gives the control plane's repo-server the plugin greeter, which renders a directory's template.txt.
add_plugin() { # IMAGE [LINE of the plugin's spec]
  hub apply --filename - <<YAML
apiVersion: v1
kind: ConfigMap
metadata: {name: greeter}
data:
  plugin.yaml: |
    apiVersion: argoproj.io/v1alpha1
    kind: ConfigManagementPlugin
    metadata: {name: greeter}
    spec:
      generate: {command: [sed, s/GREETING/hello/, template.txt]}
      ${2-}
YAML
  hub patch deployment argocd-repo-server --patch-file /dev/stdin <<YAML
spec:
  template:
    spec:
      containers:
        - name: greeter
          image: $1
          command: [/var/run/argocd/argocd-cmp-server]
          volumeMounts:
            - {name: var-files, mountPath: /var/run/argocd}
            - {name: plugins, mountPath: /home/argocd/cmp-server/plugins}
            - {name: greeter, mountPath: /home/argocd/cmp-server/config}
      volumes: [{name: greeter, configMap: {name: greeter}}]
YAML
}

# Gives the cluster the same plugin, as a value of the agent's chart.
copy_plugin() {
  hub get configmap greeter --output json | jq '{apiVersion, kind, metadata: {name: "greeter"}, data}' | edge create --filename -
  hub get deployment argocd-repo-server --output json | jq '.spec.template.spec | {argocd: {repoServer: {
    sidecars: [.containers[] | select(.name == "greeter")], volumes: [.volumes[] | select(.name == "greeter")]}}}' >"$scratch/plugin.json"
  paste_commands "$(tiphys agent upgrade edge-1) --values $scratch/plugin.json"
}

install_customized_argocd() {
  local image=localhost/mirror/argocd:v$ARGOCD_VERSION
  hub create namespace argocd
  sed "s|localhost/argocd:test|$image|" "$scratch/install.yaml" | hub apply --server-side --filename - >/dev/null
  hub scale deployments argocd-{dex-server,notifications-controller,applicationset-controller} --replicas 0
  hub patch configmap argocd-cm --patch-file /dev/stdin <<'YAML'
data:
  application.resourceTrackingMethod: label
  installationID: fleet-7
  resource.exclusions: '[{apiGroups: [""], kinds: [LimitRange]}]'
  resource.customizations.health.ServiceAccount: 'return {status = "Suspended"}'
YAML
  hub patch configmap argocd-cmd-params-cm --patch '{"data": {"controller.diff.server.side": "true"}}'
  hub apply --filename - <<YAML
apiVersion: v1
kind: Secret
metadata: {name: git-template, labels: {argocd.argoproj.io/secret-type: repo-creds}}
stringData: {type: git, url: "$private/cgi-bin/git", username: git, password: secret}
---
apiVersion: v1
kind: Secret
metadata: {name: private-charts, labels: {argocd.argoproj.io/secret-type: repository}}
stringData: {type: helm, name: private, url: "$private/charts", username: git, password: secret}
YAML
  add_plugin "$image"
  hub rollout restart statefulset argocd-application-controller
  hub rollout status deployments,statefulsets --timeout 5m
}

commit_sources() {
  write() { mkdir -p "$scratch/git/${1%/*}" && printf '%s\n' "${@:2}" >"$scratch/git/$1"; } # FILE LINE...
  write dependency/Chart.yaml "{apiVersion: v2, name: umbrella, version: 1.0.0," \
    "dependencies: [{name: library, version: 1.0.0, repository: '@private'}]}"
  write plugin/template.txt '{"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "from-plugin"}, "data": {"text": "GREETING"}}'
  write custom/checked.yaml '{apiVersion: v1, kind: ServiceAccount, metadata: {name: checked}}'
  write custom/excluded.yaml '{apiVersion: v1, kind: LimitRange, metadata: {name: excluded}, spec: {limits: []}}'
  # The API server overwrites serviceAccount with serviceAccountName, which only a server-side diff foresees.
  write rewritten/all.yaml '{apiVersion: apps/v1, kind: Deployment, metadata: {name: rewritten}, spec: {replicas: 0,' \
    'selector: {matchLabels: {app: a}}, template: {metadata: {labels: {app: a}},' \
    'spec: {serviceAccount: old, serviceAccountName: new, containers: [{name: a, image: a}]}}}}'
  write other-namespace/all.yaml '{apiVersion: v1, kind: ConfigMap, metadata: {name: refused, namespace: default}}'
  write cluster-wide/all.yaml '{apiVersion: rbac.authorization.k8s.io/v1, kind: ClusterRole, metadata: {name: refused}}'
  commit first
}

# Creates the two namespaces, and the Applications NAME-CLUSTER.
create_applications() { # FUNCTION that runs kubectl there, CLUSTER
  local name source namespace
  for namespace in shop web; do $1 create namespace $namespace; done
  for name in "${applications[@]}"; do
    source="repoURL: '$repository', path: $name" namespace=web
    case $name in
      private) source="repoURL: '$private/cgi-bin/git/apps', path: guestbook" namespace=shop ;;
      plugin) source+=', plugin: {name: greeter}' ;;
    esac
    hub apply --filename - <<YAML
apiVersion: argoproj.io/v1alpha1
kind: Application
metadata: {name: $name-$2, finalizers: [resources-finalizer.argocd.argoproj.io]}
spec:
  project: default
  source: {$source}
  destination: {name: $2, namespace: $namespace}
  syncPolicy: {automated: {prune: true}}
YAML
  done
}
