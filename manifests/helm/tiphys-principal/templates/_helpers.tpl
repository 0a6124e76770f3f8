{{- define "tiphys-principal.name" -}}
{{- default "argocd-agent-principal" .Values.fullnameOverride -}}
{{- end }}

{{- /* The ConfigMap with the options. A second installation in the same namespace needs its own. */ -}}
{{- define "tiphys-principal.params" -}}
{{- if .Values.fullnameOverride }}{{ .Values.fullnameOverride }}-params{{ else }}argocd-agent-params{{ end -}}
{{- end }}

{{- /* Installations from before the value `host` keep their one pod. */ -}}
{{- define "tiphys-principal.replicas" -}}
{{- if ne (toString .Values.replicas) "auto" }}{{ int .Values.replicas }}{{ else if .Values.host }}2{{ else }}1{{ end -}}
{{- end }}

{{- /* Not empty if an option needs the repo-server. Otherwise only the label of a cluster Secret can, at any time. */ -}}
{{- define "tiphys-principal.usesRepoServer" -}}
{{- $compares := eq (include "tiphys-principal.param" (list . "principal.compare-rollout-manifests")) "true" -}}
{{- if or $compares (include "tiphys-principal.param" (list . "principal.repo-server-agents")) }}true{{ end -}}
{{- end }}

{{- /* The port at which agents reach the value `host`, or an empty text if the values do not tell it. */ -}}
{{- define "tiphys-principal.externalPort" -}}
{{- if or (.Values.ingress).enabled (.Values.tlsRoute).enabled -}}
443
{{- else if eq .Values.service.type "LoadBalancer" -}}
{{ .Values.service.port }}
{{- else -}}
{{ default "" .Values.service.nodePort }}
{{- end -}}
{{- end }}

{{- define "tiphys-principal.serviceAccount" -}}
{{- default (include "tiphys-principal.name" .) .Values.serviceAccount.name -}}
{{- end }}

{{- /* Labels for a Deployment's selector, which is immutable. */ -}}
{{- define "tiphys-principal.selector" -}}
app.kubernetes.io/name: {{ include "tiphys-principal.name" . }}
app.kubernetes.io/part-of: argocd-agent
app.kubernetes.io/component: principal
{{- end }}

{{- /* The labels of a pod besides those of its selector, with further ones that override them: (list . $labels) */ -}}
{{- define "tiphys-principal.podLabels" -}}
{{- $root := first . -}}
{{- $labels := merge dict (default dict (last .)) (default dict $root.Values.commonLabels) (dict "app.kubernetes.io/instance" $root.Release.Name) -}}
{{- omit $labels "app.kubernetes.io/name" "app.kubernetes.io/part-of" "app.kubernetes.io/component" | toYaml -}}
{{- end }}

{{- /* The same for other objects. Pods lack the versions, so that a new chart alone does not restart them. */ -}}
{{- define "tiphys-principal.objectLabels" -}}
{{- $chart := (first .).Chart -}}
{{- $release := printf "%s-%s" $chart.Name $chart.Version | replace "+" "_" | trunc 63 | trimAll "-_." -}}
{{- merge (include "tiphys-principal.podLabels" . | fromYaml) (dict "app.kubernetes.io/version" $chart.AppVersion "helm.sh/chart" $release) | toYaml -}}
{{- end }}

{{- define "tiphys-principal.metadata" -}}
namespace: {{ .Release.Namespace }}
labels:
  {{- include "tiphys-principal.selector" . | nindent 2 }}
  {{- include "tiphys-principal.objectLabels" (list . dict) | nindent 2 }}
{{- end }}

{{- define "tiphys-principal.clusterMetadata" -}}
labels:
  {{- include "tiphys-principal.selector" . | nindent 2 }}
  {{- include "tiphys-principal.objectLabels" (list . dict) | nindent 2 }}
{{- end }}

{{- define "tiphys-principal.image" -}}
{{- if .Values.image.digest -}}
{{ .Values.image.repository }}@{{ .Values.image.digest }}
{{- else -}}
{{ .Values.image.repository }}:{{ default .Chart.AppVersion .Values.image.tag }}
{{- end -}}
{{- end }}

{{- define "tiphys-principal.subject" -}}
- kind: ServiceAccount
  name: {{ include "tiphys-principal.serviceAccount" . }}
  namespace: {{ .Release.Namespace }}
{{- end }}

{{- /* A value as text. Helm would write large numbers with an exponent. */ -}}
{{- define "tiphys-principal.text" -}}
{{- if kindIs "float64" . }}{{ int64 . }}{{ else }}{{ toString . }}{{ end -}}
{{- end }}

{{- /* The values of a nested map as JSON, each under its dotted key: (list "principal" $map) */ -}}
{{- define "tiphys-principal.flatten" -}}
{{- $flat := dict -}}
{{- range $name, $value := last . -}}
{{- $key := printf "%s.%s" (first $) $name -}}
{{- if kindIs "map" $value -}}
{{- $flat = mergeOverwrite $flat (include "tiphys-principal.flatten" (list $key $value) | fromJson) -}}
{{- else -}}
{{- $_ := set $flat $key $value -}}
{{- end -}}
{{- end -}}
{{- toJson $flat -}}
{{- end }}

{{- /* The value `params` as JSON, with dotted keys only. A nested key wins, because the defaults are dotted. */ -}}
{{- define "tiphys-principal.givenParams" -}}
{{- $params := omit .Values.params "principal" -}}
{{- range $key, $value := include "tiphys-principal.flatten" (list "principal" (default dict .Values.params.principal)) | fromJson -}}
{{- $_ := set $params $key $value -}}
{{- end -}}
{{- toJson $params -}}
{{- end }}

{{- /* A parameter as text, or an empty text: (list . "principal.x") */ -}}
{{- define "tiphys-principal.param" -}}
{{- $value := get (include "tiphys-principal.givenParams" (index . 0) | fromJson) (index . 1) -}}
{{- if not (kindIs "invalid" $value) }}{{ include "tiphys-principal.text" $value }}{{ end -}}
{{- end }}

{{- /* The port in a parameter, or the default: (list . "principal.x" 8000) */ -}}
{{- define "tiphys-principal.port" -}}
{{- $value := include "tiphys-principal.param" . -}}
{{- if $value }}{{ int $value }}{{ else }}{{ index . 2 }}{{ end -}}
{{- end }}

{{- /* Port of the web page and the operator API, also on loopback; empty without one. */ -}}
{{- define "tiphys-principal.anyWebPort" -}}
{{- with include "tiphys-principal.port" (list . "principal.web-port" ((.Values.runs).enabled | default false | ternary 8004 0)) | int }}{{ . }}{{ end -}}
{{- end }}

{{- /* The same, if it is served outside the pod. */ -}}
{{- define "tiphys-principal.webPort" -}}
{{- $port := include "tiphys-principal.anyWebPort" . -}}
{{- $host := include "tiphys-principal.param" (list . "principal.web-host") -}}
{{- if and $port $host (not (has $host (list "127.0.0.1" "localhost" "::1"))) }}{{ $port }}{{ end -}}
{{- end }}

{{- /* The variables that read the ConfigMap, without those that extraEnv sets. */ -}}
{{- define "tiphys-principal.environment" -}}
{{- $text := .Files.Get "files/environment.yaml" | replace "argocd-agent-params" (include "tiphys-principal.params" .) -}}
{{- $secret := merge dict (default dict (.Values.argocd).redisSecret) (dict "name" "argocd-redis" "key" "auth") -}}
{{- $text = replace "name: argocd-redis, key: auth" (printf "name: %s, key: %s" $secret.name $secret.key) $text -}}
{{- range .Values.extraEnv -}}
{{- $text = regexReplaceAll (printf `\n- name: %s(\n  .*)+` (regexQuoteMeta .name)) $text "" -}}
{{- end -}}
{{- $text -}}
{{- end }}

{{- /* Parent charts give global.imagePullSecrets as names or as references. */ -}}
{{- define "tiphys-principal.imagePullSecrets" -}}
{{- $references := list -}}
{{- range concat (default list .Values.imagePullSecrets) (default list (.Values.global).imagePullSecrets) -}}
{{- $references = append $references (ternary (dict "name" .) . (kindIs "string" .)) -}}
{{- end -}}
{{- with uniq $references }}{{ toYaml . }}{{ end -}}
{{- end }}

{{- define "tiphys-principal.argoCDName" -}}
{{- default "argocd" (.Values.argocd).name -}}
{{- end }}

{{- /* An expression that selects the pods of these components of Argo CD: (list . "server" "redis") */ -}}
{{- define "tiphys-principal.argoCDPods" -}}
{{- $prefix := printf "%s-" (include "tiphys-principal.argoCDName" (first .)) -}}
{{- /* In Argo CD's Helm chart, HAProxy keeps its label whatever nameOverride says. */ -}}
{{- $haproxy := and (has "redis-ha-haproxy" (rest .)) (ne $prefix "argocd-") | ternary ", argocd-redis-ha-haproxy" "" -}}
{key: app.kubernetes.io/name, operator: In, values: [{{ $prefix }}{{ rest . | join (print ", " $prefix) }}{{ $haproxy }}]}
{{- end }}

{{- /*
The same as peers of a NetworkPolicy. Argo CD's manifests and its operator label pods with the name only. In its Helm chart the
names can differ, and all pods have part-of.
*/ -}}
{{- define "tiphys-principal.argoCD" -}}
- podSelector:
    matchExpressions:
      - {{ include "tiphys-principal.argoCDPods" . }}
- podSelector:
    matchLabels:
      app.kubernetes.io/part-of: argocd
{{- end }}

{{- /* The parameters as JSON, with those that other values imply. */ -}}
{{- define "tiphys-principal.allParams" -}}
{{- $params := mergeOverwrite (include "tiphys-principal.givenParams" . | fromJson) (include "tiphys-principal.brokerParams" . | fromJson) -}}
{{- if ne (include "tiphys-principal.argoCDName" .) "argocd" -}}
{{- $_ := set $params "principal.argocd-name" .Values.argocd.name -}}
{{- end -}}
{{- if and (.Values.runs).enabled (not (hasKey $params "principal.web-port")) -}}
{{- $_ := set $params "principal.web-port" 8004 -}}
{{- end -}}
{{- if and (.Values.catalog).enabled (not (include "tiphys-principal.param" (list . "principal.catalog"))) -}}
{{- $_ := set $params "principal.catalog" true -}}
{{- end -}}
{{- /* A single pod must have ended before the next one starts. */ -}}
{{- if and (gt (include "tiphys-principal.replicas" . | int) 1) (not (include "tiphys-principal.param" (list . "principal.shutdown-delay"))) -}}
{{- $_ := set $params "principal.shutdown-delay" "5s" -}}
{{- end -}}
{{- toJson $params -}}
{{- end }}
