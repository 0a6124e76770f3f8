{{- /*
Applications, and with them workloads, go when their CRD does. So a CRD is rendered only while the cluster lacks it, and never
belongs to the release. The directory crds/ would not do: an Application applies its files at every sync, over those of their owner.
*/ -}}
{{- $wanted := dig "crds" "auto" (default dict .Values.argocd) | toString }}
{{- if and (include "tiphys-agent.argocd.isInstalled" .) (ne $wanted "false") }}
{{- $canLookUp := include "tiphys-agent.argocd.canLookUp" . }}
{{- /* Argo CD tells Helm the cluster's kinds. Plain `helm template` knows none. */}}
{{- $knowsKinds := .Capabilities.APIVersions.Has "apps/v1/Deployment" }}
{{- range $path, $_ := .Files.Glob "files/crds/*.yaml" }}
{{- $crd := $.Files.Get $path | fromYaml }}
{{- $isMissing := eq $wanted "true" }}
{{- if $canLookUp }}
{{- $isMissing = not (lookup "apiextensions.k8s.io/v1" "CustomResourceDefinition" "" $crd.metadata.name) }}
{{- /* Helm creates a hook outside the release, and never deletes one that is a CRD. */}}
{{- $_ := set $crd.metadata "annotations" (dict "helm.sh/hook" "pre-install,pre-upgrade") }}
{{- else }}
{{- if $knowsKinds }}
{{- $isMissing = not ($.Capabilities.APIVersions.Has (print "argoproj.io/v1alpha1/" $crd.spec.names.kind)) }}
{{- end }}
{{- /* Argo CD would delete a hook before it runs it again. */}}
{{- $annotations := dict "argocd.argoproj.io/sync-options" "Prune=false,Delete=false" "argocd.argoproj.io/compare-options" "IgnoreExtraneous" }}
{{- $_ := set $crd.metadata "annotations" $annotations }}
{{- end }}
{{- if $isMissing }}
---
{{ toYaml $crd }}
{{- end }}
{{- end }}
{{- end }}
