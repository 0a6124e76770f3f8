{{- /* helm upgrade --reuse-values ignores the defaults of values.yaml. */ -}}
{{- $wanted := dig "argocdRedis" "auto" .Values.networkPolicy | toString -}}
{{- /* The chart's own Redis has a policy that admits the agent. */ -}}
{{- if include "tiphys-agent.argocd.isInstalled" . -}}
{{- $wanted = "false" -}}
{{- end -}}
{{- if and (eq $wanted "auto") .Values.networkPolicy.enabled -}}
{{- $policies := lookup "networking.k8s.io/v1" "NetworkPolicy" .Release.Namespace "" -}}
{{- /* Without a cluster, the lookup gives not even an empty list. Argo CD's manifests have the policy, so it is assumed. */ -}}
{{- if not $policies -}}
{{- $wanted = "true" -}}
{{- end -}}
{{- $redis := printf "%s-redis" (include "tiphys-agent.argoCDName" .) -}}
{{- range $policies.items -}}
{{- if has (dig "spec" "podSelector" "matchLabels" "app.kubernetes.io/name" "" .) (list $redis (print $redis "-ha-haproxy")) -}}
{{- $wanted = "true" -}}
{{- end -}}
{{- end -}}
{{- end -}}
{{- if eq $wanted "true" }}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ include "tiphys-agent.name" . }}-argocd-redis
  {{- include "tiphys-agent.metadata" . | nindent 2 }}
spec:
  podSelector:
    matchExpressions:
      - {{ include "tiphys-agent.argoCDPods" (list . "redis" "redis-ha-haproxy") }}
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector:
            matchLabels:
              {{- include "tiphys-agent.selector" . | nindent 14 }}
        # For an Argo CD without its own policy.
        - podSelector:
            matchExpressions:
              - {{ include "tiphys-agent.argoCDPods" (list . "server" "repo-server" "application-controller") }}
      ports:
        - {port: 6379, protocol: TCP}
{{- end }}
