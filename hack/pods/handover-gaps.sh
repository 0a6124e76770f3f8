# shellcheck shell=bash disable=SC2154  # hack/pods.sh sets the variables.
# Part of hack/pods/handover.sh: the cluster lacks a credential, a plugin or a setting that the control plane has.

source hack/pods/customized-argocd.sh

# Checks that the handover fails, prints all of these patterns, and changes nothing.
stops_naming() { # PATTERN...
  local pattern config
  config=$(secret_config)
  remember
  is_refused "$1" tiphys agent handover edge-1
  for pattern in "${@:2}"; do says "$pattern" cat "$scratch/refusal"; done
  is_direct
  [ "$(secret_config)" = "$config" ]
  nothing_has_changed
}

passes_check() { eventually tiphys agent handover edge-1 --dry-run "$@"; } # [OPTION...]

# Creates an Application with a directory and a namespace of its name, and waits until the control plane has deployed it.
add_application() { # NAME [JQ FILTER that changes it]
  deploys_a_commit hub
  create_namespaces "$1"
  application "$1" "$1" "$1" "${2:-.}" | hub create --filename -
  eventually have_synced_once
  eventually says '^Synced$' sync_status "$1"
}

lacks_credential() {
  local url=$private/cgi-bin/git/apps
  step "gaps: a repository's Secret has no project, so the cluster does not get it"
  serve_privately
  hub create secret generic git-login --from-literal type=git --from-literal "url=$url" --from-literal username=git --from-literal password=secret
  hub label secret git-login argocd.argoproj.io/secret-type=repository
  write_source private/settings.yaml "$(configmap settings)"
  add_application private ".spec.source.repoURL = \"$url\""
  stops_naming '^DIFFERS +argocd/private$' 'cause: .*git-login'
  hub patch secret git-login --patch '{"stringData": {"project": "shop"}}'
  passes_check
}

# Without the plugin, Argo CD takes the directory for plain manifests, finds only one of the two, and would prune the other.
lacks_plugin() {
  step "gaps: only the control plane has a plugin that discovers its Applications"
  add_plugin localhost/argocd:test 'discover: {fileName: ./template.txt}'
  hub rollout status deployment argocd-repo-server --timeout 5m
  write_source discovered/settings.yaml "$(configmap settings)"
  write_source discovered/template.txt --- "$(configmap settings)" --- "$(configmap from-plugin)"
  add_application discovered
  edge --namespace discovered get configmap from-plugin
  stops_naming '^DIFFERS +argocd/discovered$' 'would prune .*from-plugin' 'cause: .*plugin'
  passes_check --accept argocd/discovered
  copy_plugin >/dev/null
  edge rollout status deployments --timeout 5m
  passes_check
}

lacks_exclusion() {
  step "gaps: the cluster keeps its own argocd-cm, which lacks the exclusion"
  edge annotate configmap argocd-cm argocd.argoproj.io/adoption-policy=never
  edge patch configmap argocd-cm --patch '{"data": {"resource.exclusions": null}}'
  stops_naming '^DIFFERS +argocd/excluded$' 'would create LimitRange' 'resource.exclusions'
  edge annotate configmap argocd-cm argocd.argoproj.io/adoption-policy-
  eventually says LimitRange edge get configmap argocd-cm --output 'jsonpath={.data.resource\.exclusions}'
  passes_check
}

lacks_parameter() {
  step "gaps: the control plane has a parameter that reaches a cluster only with an upgrade"
  hub patch configmap argocd-cmd-params-cm --patch '{"data": {"controller.diff.server.side": "true"}}'
  eventually says 'controller.diff.server.side' tiphys status --output json
  stops_naming 'controller.diff.server.side'
  passes_check --accept settings
  hub patch configmap argocd-cmd-params-cm --patch '{"data": {"controller.diff.server.side": null}}'
  passes_check
}

step_gaps() {
  lacks_credential
  lacks_plugin
  lacks_exclusion
  lacks_parameter
  step "gaps: once they are closed, the cluster moves"
  hand_over
  deploys_a_commit edge
  hand_back
  nothing_has_changed
}
