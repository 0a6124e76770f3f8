{{- /* Plain `helm template` knows no kinds, but assumes a recent version. */ -}}
{{- $supported := semverCompare ">= 1.30.0-0" .Capabilities.KubeVersion.Version }}
{{- if and .Values.rbac.create .Values.rbac.admissionPolicy $supported }}
{{- /* Helm refuses to take over an object that users have applied, so the name differs from that in the file. */ -}}
{{- $name := printf "%s-writes-secrets" (include "tiphys-principal.name" .) }}
{{- $prefix := ".startsWith('system:serviceaccount:' + request.namespace + ':argocd-agent-principal')" }}
{{- $account := printf " == 'system:serviceaccount:%s:%s'" .Release.Namespace (include "tiphys-principal.serviceAccount" .) }}
{{- $policy := .Files.Get "files/principal-secrets.yaml" | replace "argocd-agent-principal-secrets" $name | replace $prefix $account }}
{{- regexReplaceAllLiteral `\n  labels:(\n    .*)+` $policy (include "tiphys-principal.clusterMetadata" . | nindent 2) }}
{{- end }}
