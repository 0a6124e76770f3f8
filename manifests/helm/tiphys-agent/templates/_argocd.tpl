{{- /*
Helpers for the Argo CD that this chart installs. Each has its own defaults, because helm upgrade --reuse-values ignores those of
values.yaml.
*/ -}}

{{- /*
Not empty if the chart installs Argo CD. The answer is kept in .Values, so that all templates get the same one, and the cluster is
asked only once.
*/ -}}
{{- define "tiphys-agent.argocd.isInstalled" -}}
{{- if not (hasKey .Values "isArgoCDInstalled") -}}
{{- $_ := set .Values "isArgoCDInstalled" (include "tiphys-agent.argocd.decide" .) -}}
{{- end -}}
{{- .Values.isArgoCDInstalled -}}
{{- end }}

{{- define "tiphys-agent.argocd.decide" -}}
{{- $install := default false (.Values.argocd).install | toString -}}
{{- if eq $install "true" -}}
true
{{- else if eq $install "false" -}}
{{- include "tiphys-agent.argocd.refuseRemoval" . -}}
{{- else if include "tiphys-agent.argocd.canLookUp" . -}}
{{- include "tiphys-agent.argocd.isMissingOrOurs" . -}}
{{- else if .Capabilities.APIVersions.Has "argoproj.io/v1alpha1/Application" -}}
{{- fail "argocd.install is auto, but Helm cannot look for an Argo CD here, as in an Application or a dry run without --dry-run=server: set it to true if this chart runs the cluster's Argo CD, or to false if the cluster has its own" -}}
{{- else -}}
true
{{- end -}}
{{- end }}

{{- /* Not empty if Helm has a cluster to ask. Without one, a lookup gives not even an empty list. */ -}}
{{- define "tiphys-agent.argocd.canLookUp" -}}
{{- if lookup "apps/v1" "StatefulSet" .Release.Namespace "" }}true{{ end -}}
{{- end }}

{{- /*
Not empty if this release has installed the workload: (list . "Deployment" "argocd-redis"). The chart's own annotation decides,
because Argo CD can rewrite the label app.kubernetes.io/instance.
*/ -}}
{{- define "tiphys-agent.argocd.isOurs" -}}
{{- $release := (first .).Release -}}
{{- $workload := lookup "apps/v1" (index . 1) $release.Namespace (index . 2) -}}
{{- if eq (dig "metadata" "annotations" "tiphys.io/release" "" $workload) $release.Name }}true{{ end -}}
{{- end }}

{{- /*
Fails if an upgrade would remove this release's Argo CD, which is most likely one that has lost its values. It asks for Redis first,
because somebody who installs only the agent needs no permission for StatefulSets.
*/ -}}
{{- define "tiphys-agent.argocd.refuseRemoval" -}}
{{- if include "tiphys-agent.argocd.isOurs" (list . "Deployment" "argocd-redis") -}}
{{- if include "tiphys-agent.argocd.isOurs" (list . "StatefulSet" "argocd-application-controller") -}}
{{- fail (printf "argocd.install is false or missing, so this upgrade would remove the cluster's Argo CD: add --reset-then-reuse-values to keep the release's values. To remove Argo CD on purpose, first run: kubectl --namespace %s delete statefulset argocd-application-controller" .Release.Namespace) -}}
{{- end -}}
{{- end -}}
{{- end }}

{{- /* The namespace of an application controller, or an empty text. It searches one namespace, or all for an empty text. */ -}}
{{- define "tiphys-agent.argocd.findController" -}}
{{- $found := "" -}}
{{- range $kind := list "StatefulSet" "Deployment" -}}
{{- if not $found -}}
{{- range (lookup "apps/v1" $kind $ "").items -}}
{{- $labels := merge dict (dig "metadata" "labels" dict .) (dig "spec" "template" "metadata" "labels" dict .) -}}
{{- $isComponent := eq (get $labels "app.kubernetes.io/component") "application-controller" -}}
{{- $hasName := hasSuffix "-application-controller" (get $labels "app.kubernetes.io/name") -}}
{{- if or $hasName (and $isComponent (eq (get $labels "app.kubernetes.io/part-of") "argocd")) -}}
{{- $found = .metadata.namespace -}}
{{- end -}}
{{- end -}}
{{- end -}}
{{- end -}}
{{- $found -}}
{{- end }}

{{- /* The answer for `install: auto`, from lookups. */ -}}
{{- define "tiphys-agent.argocd.isMissingOrOurs" -}}
{{- if include "tiphys-agent.argocd.isOurs" (list . "StatefulSet" "argocd-application-controller") -}}
true
{{- else if not (include "tiphys-agent.argocd.findController" .Release.Namespace) -}}
{{- /* No controller runs without this CRD, which spares a bare cluster the search in all namespaces. */ -}}
{{- if lookup "apiextensions.k8s.io/v1" "CustomResourceDefinition" "" "applications.argoproj.io" -}}
{{- with include "tiphys-agent.argocd.findController" "" -}}
{{- fail (printf "the cluster has an Argo CD in the namespace %s, but none in %s: install the agent beside it with --namespace %s, or add a second Argo CD with --set argocd.install=true" . $.Release.Namespace .) -}}
{{- end -}}
{{- end -}}
true
{{- end -}}
{{- end }}

{{- /* The port on which the agent takes the place of the repo-server, or 0 if the cluster renders. */ -}}
{{- define "tiphys-agent.repoServerPort" -}}
{{- $given := include "tiphys-agent.port" (list . "agent.repo-server-port" 0) | int -}}
{{- $rendering := default "" (.Values.argocd).rendering -}}
{{- if eq $rendering "control-plane" }}{{ default 8081 $given }}{{ else if eq $rendering "cluster" }}0{{ else }}{{ $given }}{{ end -}}
{{- end }}

{{- /* An image, with argocd.registry in the place of its registry: (list . "quay.io/argoproj/argocd:v3.4.3") */ -}}
{{- define "tiphys-agent.argocd.fromRegistry" -}}
{{- $image := last . -}}
{{- with (first .).Values.argocd.registry -}}
{{- /* As in Docker, the first part is a registry if it looks like a host, and a name without a path is in `library`. */ -}}
{{- $path := ternary $image (print "library/" $image) (contains "/" $image) -}}
{{- $image = printf "%s/%s" (trimSuffix "/" .) (regexReplaceAll `^([^/]*[.:][^/]*|localhost)/` $path "") -}}
{{- end -}}
{{- quote $image -}}
{{- end }}

{{- define "tiphys-agent.argocd.image" -}}
{{- $image := required "argocd.image is missing: set it to the image of the control plane's Argo CD, which `tiphys agent values` prints" .Values.argocd.image -}}
{{- include "tiphys-agent.argocd.fromRegistry" (list . $image) -}}
{{- end }}

{{- /*
The labels that select the pods of a component, such as "redis". They are immutable, so an Application that is told to install
Argo CD by mistake cannot replace the workloads of the cluster's own. Services select by the name alone, and keep working then.
*/ -}}
{{- define "tiphys-agent.argocd.selector" -}}
app.kubernetes.io/name: argocd-{{ . }}
tiphys.io/argocd: agent-chart
{{- end }}

{{- define "tiphys-agent.argocd.labels" -}}
{{ include "tiphys-agent.argocd.selector" . }}
app.kubernetes.io/part-of: argocd
app.kubernetes.io/component: {{ . }}
{{- end }}

{{- /*
The labels and annotations of an object of a component: (list . "redis"). They lack app.kubernetes.io/version, which would be taken
for the version of Argo CD.
*/ -}}
{{- define "tiphys-agent.argocd.metadata" -}}
labels:
  {{- include "tiphys-agent.argocd.labels" (last .) | nindent 2 }}
  {{- omit (include "tiphys-agent.objectLabels" (list (first .) dict) | fromYaml) "app.kubernetes.io/version" | toYaml | nindent 2 }}
annotations:
  tiphys.io/release: {{ quote (first .).Release.Name }}
  # If a commit removed a part of Argo CD, nothing would be left to apply its revert.
  argocd.argoproj.io/sync-options: Prune=false,Delete=false
{{- end }}

{{- /* A list of {name, value} as a map in JSON. */ -}}
{{- define "tiphys-agent.argocd.entries" -}}
{{- $entries := dict -}}
{{- range . }}{{ $_ := set $entries .name .value }}{{ end -}}
{{- toJson $entries -}}
{{- end }}

{{- /* The data of argocd-cmd-params-cm as JSON. */ -}}
{{- define "tiphys-agent.argocd.params" -}}
{{- $params := include "tiphys-agent.argocd.entries" .Values.argocd.params | fromJson -}}
{{- $own := dict "redis.server" "argocd-redis:6379" "repo.server" "argocd-repo-server:8081" -}}
{{- with include "tiphys-agent.repoServerPort" . | int -}}
{{- $_ := set $own "repo.server" (printf "%s-repo-server:%d" (include "tiphys-agent.name" $) .) -}}
{{- end -}}
{{- range $key, $value := $own -}}
{{- if hasKey $params $key }}{{ fail (printf "the chart sets %s itself: remove it from argocd.params" $key) }}{{ end -}}
{{- $_ := set $params $key $value -}}
{{- end -}}
{{- toJson $params -}}
{{- end }}

{{- /*
The variables of the controller or the repo-server: (list . $fixed $component.env). Of several with one name, the last one remains,
because server-side apply refuses duplicates.
*/ -}}
{{- define "tiphys-agent.argocd.environment" -}}
{{- $root := first . -}}
{{- $all := $root.Files.Get "files/argocd-environment.yaml" | fromYamlArray -}}
{{- range $root.Values.argocd.params -}}
{{- if .variable -}}
{{- $reference := dict "name" "argocd-cmd-params-cm" "key" .name "optional" true -}}
{{- $all = append $all (dict "name" .variable "valueFrom" (dict "configMapKeyRef" $reference)) -}}
{{- end -}}
{{- end -}}
{{- $all = append $all (include "tiphys-agent.argocd.redisPassword" . | fromYaml) -}}
{{- range $name, $value := index . 1 }}{{ $all = append $all (dict "name" $name "value" $value) }}{{ end -}}
{{- $all = concat $all (default list $root.Values.argocd.env) (default list (index . 2)) -}}
{{- $last := dict -}}
{{- range $index, $variable := $all }}{{ $_ := set $last $variable.name $index }}{{ end -}}
{{- range $index, $variable := $all }}
{{- if eq $index (get $last $variable.name) }}
- {{ toJson $variable }}
{{- end }}
{{- end }}
{{- end }}

{{- define "tiphys-agent.argocd.redisPassword" -}}
{name: REDIS_PASSWORD, valueFrom: {secretKeyRef: {name: argocd-redis, key: auth}}}
{{- end }}

{{- /* The metadata of a component's pod: (list . "redis" $values) */ -}}
{{- define "tiphys-agent.argocd.podMetadata" -}}
{{- $root := first . -}}
{{- $component := index . 1 -}}
labels:
  {{- include "tiphys-agent.argocd.labels" $component | nindent 2 }}
  {{- include "tiphys-agent.podLabels" (list $root (omit (default dict (last .).podLabels) "tiphys.io/argocd")) | nindent 2 }}
{{- $annotations := merge dict (default dict (last .).podAnnotations) }}
{{- /* Restarts the pod when settings change: parameters and timeouts are read at start. */}}
{{- if ne $component "redis" }}
{{- $settings := print (include "tiphys-agent.argocd.entries" $root.Values.argocd.cm) (include "tiphys-agent.argocd.params" $root) }}
{{- $_ := set $annotations "checksum/settings" (sha256sum $settings) }}
{{- end }}
{{- with $annotations }}
annotations:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- end }}

{{- /* The fields that the pods of all components have: (list . "redis" $values) */ -}}
{{- define "tiphys-agent.argocd.pod" -}}
{{- $root := first . -}}
serviceAccountName: argocd-{{ index . 1 }}
enableServiceLinks: false
securityContext:
  {{- toYaml $root.Values.podSecurityContext | nindent 2 }}
{{- $secrets := include "tiphys-agent.imagePullSecrets" $root | fromYamlArray }}
{{- range $root.Values.argocd.imagePullSecrets }}{{ $secrets = append $secrets (dict "name" .) }}{{ end }}
{{- with uniq $secrets }}
imagePullSecrets:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- with $root.Values.priorityClassName }}
priorityClassName: {{ . }}
{{- end }}
{{- range $field := list "nodeSelector" "tolerations" }}
{{- with default (get $root.Values $field) (get (last $) $field) }}
{{ $field }}:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- end }}
{{- end }}

{{- /* The fields that all containers have: (list . $resources) */ -}}
{{- define "tiphys-agent.argocd.container" -}}
imagePullPolicy: {{ (first .).Values.image.pullPolicy }}
terminationMessagePolicy: FallbackToLogsOnError
resources:
  {{- toYaml (last .) | nindent 2 }}
securityContext:
  {{- toYaml (first .).Values.securityContext | nindent 2 }}
{{- end }}

{{- /* The ServiceAccount of a component: (list . "redis" $values) */ -}}
{{- define "tiphys-agent.argocd.serviceAccount" -}}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: argocd-{{ index . 1 }}
  namespace: {{ (first .).Release.Namespace }}
  {{- include "tiphys-agent.argocd.metadata" (initial .) | nindent 2 }}
    {{- with (last .).serviceAccountAnnotations }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
{{- end }}
