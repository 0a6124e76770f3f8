{{- define "tiphys-agent.name" -}}
{{- default "argocd-agent-agent" .Values.fullnameOverride -}}
{{- end }}

{{- /* Not empty if the old pod stays during an update. helm upgrade --reuse-values ignores the defaults of values.yaml. */ -}}
{{- define "tiphys-agent.isRolling" -}}
{{- if ne (toString (.Values.updateStrategy).type) "Recreate" }}true{{ end -}}
{{- end }}

{{- /*
The ConfigMap with the options. A second installation in the same namespace needs its own. So does each pod of a rolling update,
or the old one would get the new options when its container restarts.
*/ -}}
{{- define "tiphys-agent.params" -}}
{{- if .Values.fullnameOverride }}{{ .Values.fullnameOverride }}-params{{ else }}argocd-agent-params{{ end -}}
{{- if include "tiphys-agent.isRolling" . }}-{{ include "tiphys-agent.allParams" . | sha256sum | trunc 10 }}{{ end -}}
{{- end }}

{{- define "tiphys-agent.serviceAccount" -}}
{{- default (include "tiphys-agent.name" .) .Values.serviceAccount.name -}}
{{- end }}

{{- /* Labels for a Deployment's selector, which is immutable. */ -}}
{{- define "tiphys-agent.selector" -}}
app.kubernetes.io/name: {{ include "tiphys-agent.name" . }}
app.kubernetes.io/part-of: argocd-agent
app.kubernetes.io/component: agent
{{- end }}

{{- /* The labels of a pod besides those of its selector, with further ones that override them: (list . $labels) */ -}}
{{- define "tiphys-agent.podLabels" -}}
{{- $root := first . -}}
{{- $labels := merge dict (default dict (last .)) (default dict $root.Values.commonLabels) (dict "app.kubernetes.io/instance" $root.Release.Name) -}}
{{- omit $labels "app.kubernetes.io/name" "app.kubernetes.io/part-of" "app.kubernetes.io/component" | toYaml -}}
{{- end }}

{{- /* The same for other objects. Pods lack the versions, so that a new chart alone does not restart them. */ -}}
{{- define "tiphys-agent.objectLabels" -}}
{{- $chart := (first .).Chart -}}
{{- $release := printf "%s-%s" $chart.Name $chart.Version | replace "+" "_" | trunc 63 | trimAll "-_." -}}
{{- merge (include "tiphys-agent.podLabels" . | fromYaml) (dict "app.kubernetes.io/version" $chart.AppVersion "helm.sh/chart" $release) | toYaml -}}
{{- end }}

{{- define "tiphys-agent.metadata" -}}
namespace: {{ .Release.Namespace }}
labels:
  {{- include "tiphys-agent.selector" . | nindent 2 }}
  {{- include "tiphys-agent.objectLabels" (list . dict) | nindent 2 }}
{{- end }}

{{- define "tiphys-agent.clusterMetadata" -}}
labels:
  {{- include "tiphys-agent.selector" . | nindent 2 }}
  {{- include "tiphys-agent.objectLabels" (list . dict) | nindent 2 }}
{{- end }}

{{- define "tiphys-agent.image" -}}
{{- if .Values.image.digest -}}
{{ .Values.image.repository }}@{{ .Values.image.digest }}
{{- else -}}
{{ .Values.image.repository }}:{{ default .Chart.AppVersion .Values.image.tag }}
{{- end -}}
{{- end }}

{{- define "tiphys-agent.subject" -}}
- kind: ServiceAccount
  name: {{ include "tiphys-agent.serviceAccount" . }}
  namespace: {{ .Release.Namespace }}
{{- end }}

{{- /* A value as text. Helm would write large numbers with an exponent. */ -}}
{{- define "tiphys-agent.text" -}}
{{- if kindIs "float64" . }}{{ int64 . }}{{ else }}{{ toString . }}{{ end -}}
{{- end }}

{{- /* The values of a nested map as JSON, each under its dotted key: (list "agent" $map) */ -}}
{{- define "tiphys-agent.flatten" -}}
{{- $flat := dict -}}
{{- range $name, $value := last . -}}
{{- $key := printf "%s.%s" (first $) $name -}}
{{- if kindIs "map" $value -}}
{{- $flat = mergeOverwrite $flat (include "tiphys-agent.flatten" (list $key $value) | fromJson) -}}
{{- else -}}
{{- $_ := set $flat $key $value -}}
{{- end -}}
{{- end -}}
{{- toJson $flat -}}
{{- end }}

{{- /* The value `params` as JSON, with dotted keys only. A nested key wins, because the defaults are dotted. */ -}}
{{- define "tiphys-agent.givenParams" -}}
{{- $params := omit .Values.params "agent" -}}
{{- range $key, $value := include "tiphys-agent.flatten" (list "agent" (default dict .Values.params.agent)) | fromJson -}}
{{- $_ := set $params $key $value -}}
{{- end -}}
{{- toJson $params -}}
{{- end }}

{{- /* A parameter as text, or an empty text: (list . "agent.x") */ -}}
{{- define "tiphys-agent.param" -}}
{{- $value := get (include "tiphys-agent.givenParams" (index . 0) | fromJson) (index . 1) -}}
{{- if not (kindIs "invalid" $value) }}{{ include "tiphys-agent.text" $value }}{{ end -}}
{{- end }}

{{- /* The flag that limits the writes of the role `read` to those in resourceProxy.rules, unless a parameter lifts or replaces the limit. */ -}}
{{- define "tiphys-agent.writeLimit" -}}
{{- $writing := list -}}
{{- range .Values.resourceProxy.rules -}}
{{- if without (default list .verbs) "get" "list" "watch" -}}
{{- $rule := dict "verbs" .verbs -}}
{{- range $key, $value := dict "apiGroups" .apiGroups "resources" .resources "names" .resourceNames "nonResourceURLs" .nonResourceURLs -}}
{{- if $value }}{{ $_ := set $rule $key $value }}{{ end -}}
{{- end -}}
{{- $writing = append $writing $rule -}}
{{- end -}}
{{- end -}}
{{- $isLifted := eq (include "tiphys-agent.param" (list . "agent.proxy-read-only")) "false" -}}
{{- if not (or $isLifted (include "tiphys-agent.param" (list . "agent.proxy-write-rules"))) -}}
{{- if $writing }}{{ printf "--proxy-write-rules=%s" (toJson (dict "rules" $writing)) | replace "'" "''" | squote }}{{ else }}--proxy-read-only{{ end -}}
{{- end -}}
{{- end }}

{{- /* The port in a parameter, or the default: (list . "agent.x" 8000) */ -}}
{{- define "tiphys-agent.port" -}}
{{- $value := include "tiphys-agent.param" . -}}
{{- if $value }}{{ int $value }}{{ else }}{{ index . 2 }}{{ end -}}
{{- end }}

{{- /* The variables that read the ConfigMap, without those that extraEnv sets. */ -}}
{{- define "tiphys-agent.environment" -}}
{{- $text := .Files.Get "files/environment.yaml" | replace "argocd-agent-params" (include "tiphys-agent.params" .) -}}
{{- if include "tiphys-agent.argocd.isInstalled" . -}}
{{- /* Redis' pod creates the Secret, and the agent must not start before that, because it reads the password only once. */ -}}
{{- $text = replace "name: argocd-redis, key: auth, optional: true" "name: argocd-redis, key: auth" $text -}}
{{- else -}}
{{- $secret := merge dict (default dict (.Values.argocd).redisSecret) (dict "name" "argocd-redis" "key" "auth") -}}
{{- $text = replace "name: argocd-redis, key: auth" (printf "name: %s, key: %s" $secret.name $secret.key) $text -}}
{{- end -}}
{{- range .Values.extraEnv -}}
{{- $text = regexReplaceAll (printf `\n- name: %s(\n  .*)+` (regexQuoteMeta .name)) $text "" -}}
{{- end -}}
{{- $text -}}
{{- end }}

{{- /* Parent charts give global.imagePullSecrets as names or as references. */ -}}
{{- define "tiphys-agent.imagePullSecrets" -}}
{{- $references := list -}}
{{- range concat (default list .Values.imagePullSecrets) (default list (.Values.global).imagePullSecrets) -}}
{{- $references = append $references (ternary (dict "name" .) . (kindIs "string" .)) -}}
{{- end -}}
{{- with uniq $references }}{{ toYaml . }}{{ end -}}
{{- end }}

{{- define "tiphys-agent.argoCDName" -}}
{{- if include "tiphys-agent.argocd.isInstalled" . }}argocd{{ else }}{{ default "argocd" (.Values.argocd).name }}{{ end -}}
{{- end }}

{{- /* An expression that selects the pods of these components of Argo CD: (list . "server" "redis") */ -}}
{{- define "tiphys-agent.argoCDPods" -}}
{{- $prefix := printf "%s-" (include "tiphys-agent.argoCDName" (first .)) -}}
{{- /* In Argo CD's Helm chart, HAProxy keeps its label whatever nameOverride says. */ -}}
{{- $haproxy := and (has "redis-ha-haproxy" (rest .)) (ne $prefix "argocd-") | ternary ", argocd-redis-ha-haproxy" "" -}}
{key: app.kubernetes.io/name, operator: In, values: [{{ $prefix }}{{ rest . | join (print ", " $prefix) }}{{ $haproxy }}]}
{{- end }}

{{- /*
The same as peers of a NetworkPolicy. Argo CD's manifests and its operator label pods with the name only. In its Helm chart the
names can differ, and all pods have part-of.
*/ -}}
{{- define "tiphys-agent.argoCD" -}}
- podSelector:
    matchExpressions:
      - {{ include "tiphys-agent.argoCDPods" . }}
- podSelector:
    matchLabels:
      app.kubernetes.io/part-of: argocd
{{- end }}

{{- /* Egress rules of a NetworkPolicy for name lookups. */ -}}
{{- define "tiphys-agent.dns" -}}
- ports:
    - {port: 53, protocol: UDP}
    - {port: 53, protocol: TCP}
# Policies see the port of the pod, not that of its Service.
- to:
    - namespaceSelector:
        matchLabels:
          kubernetes.io/metadata.name: openshift-dns
  ports:
    - {port: 5353, protocol: UDP}
    - {port: 5353, protocol: TCP}
{{- end }}

{{- define "tiphys-agent.runner.name" -}}
{{- default "tiphys" .Values.fullnameOverride }}-runner
{{- end }}

{{- define "tiphys-agent.runner.namespace" -}}
{{- default (printf "%s-runner" .Release.Namespace) .Values.runner.namespace -}}
{{- end }}

{{- define "tiphys-agent.runner.selector" -}}
app.kubernetes.io/name: {{ include "tiphys-agent.runner.name" . }}
app.kubernetes.io/part-of: argocd-agent
app.kubernetes.io/component: runner
{{- end }}

{{- define "tiphys-agent.runner.labels" -}}
labels:
  {{- include "tiphys-agent.runner.selector" . | nindent 2 }}
  {{- include "tiphys-agent.objectLabels" (list . dict) | nindent 2 }}
{{- end }}

{{- define "tiphys-agent.catalog.name" -}}
{{- default "tiphys" .Values.fullnameOverride }}-catalog
{{- end }}

{{- /* Not empty if the catalog keeps its own token. That needs permissions, which the chart grants only with rbac.create. */ -}}
{{- define "tiphys-agent.catalog.makesToken" -}}
{{- if and .Values.rbac.create (not (or .Values.catalog.tokenSecret .Values.catalog.anonymous .Values.catalog.anonymousHostPort)) }}true{{ end }}
{{- end }}

{{- define "tiphys-agent.catalog.selector" -}}
app.kubernetes.io/name: {{ include "tiphys-agent.catalog.name" . }}
app.kubernetes.io/part-of: argocd-agent
app.kubernetes.io/component: catalog
{{- end }}

{{- define "tiphys-agent.catalog.labels" -}}
labels:
  {{- include "tiphys-agent.catalog.selector" . | nindent 2 }}
  {{- include "tiphys-agent.objectLabels" (list . dict) | nindent 2 }}
{{- end }}

{{- /* The parameters as JSON, with those that other values imply. */ -}}
{{- define "tiphys-agent.allParams" -}}
{{- $params := mergeOverwrite (include "tiphys-agent.givenParams" . | fromJson) (include "tiphys-agent.brokerParams" . | fromJson) -}}
{{- if ne (include "tiphys-agent.argoCDName" .) "argocd" -}}
{{- $_ := set $params "agent.argocd-name" .Values.argocd.name -}}
{{- end -}}
{{- if (.Values.argocd).rendering -}}
{{- $_ := unset $params "agent.repo-server-port" -}}
{{- with include "tiphys-agent.repoServerPort" . | int }}{{ $_ := set $params "agent.repo-server-port" . }}{{ end -}}
{{- end -}}
{{- if (.Values.runner).enabled -}}
{{- if get $params "agent.runner" }}{{ fail "runner.enabled sets agent.runner: remove it from params" }}{{ end -}}
{{- $pods := printf "pod:%s/app.kubernetes.io/name=%s" (include "tiphys-agent.runner.namespace" .) (include "tiphys-agent.runner.name" .) -}}
{{- $_ := set $params "agent.runner" $pods -}}
{{- end -}}
{{- if and (.Values.catalog).enabled (not (include "tiphys-agent.param" (list . "agent.catalog"))) -}}
{{- $_ := set $params "agent.catalog" true -}}
{{- end -}}
{{- if (.Values.messages).tokenSecret -}}
{{- $_ := set $params "agent.message-port" (include "tiphys-agent.port" (list . "agent.message-port" 8090)) -}}
{{- end -}}
{{- with (.Values.messages).sink }}{{ $_ := set $params "agent.message-sink" . }}{{ end -}}
{{- /* `helm upgrade --wait` would fail during a pause. */ -}}
{{- if not (include "tiphys-agent.param" (list . "agent.unready-when-paused")) -}}
{{- $_ := set $params "agent.unready-when-paused" false -}}
{{- end -}}
{{- toJson $params -}}
{{- end }}
