{{- $repoServer := printf "%s-repo-server" (include "tiphys-principal.argoCDName" .) -}}
{{- /* helm upgrade --reuse-values ignores the defaults of values.yaml. */ -}}
{{- $wanted := dig "argocdRepoServer" "auto" .Values.networkPolicy | toString -}}
{{- $isAskedFor := or (eq $wanted "true") (include "tiphys-principal.usesRepoServer" .) -}}
{{- /* Where a policy limits the repo-server's ingress already, a second one shuts nobody out. */ -}}
{{- if and (eq $wanted "auto") .Values.networkPolicy.enabled -}}
{{- range (lookup "networking.k8s.io/v1" "NetworkPolicy" .Release.Namespace "").items -}}
{{- $limitsIngress := has "Ingress" (dig "spec" "policyTypes" list .) -}}
{{- if and $limitsIngress (eq (dig "spec" "podSelector" "matchLabels" "app.kubernetes.io/name" "" .) $repoServer) -}}
{{- $wanted = "true" -}}
{{- end -}}
{{- end -}}
{{- end -}}
{{- if eq $wanted "true" }}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ include "tiphys-principal.name" . }}-argocd-repo-server
  {{- include "tiphys-principal.metadata" . | nindent 2 }}
spec:
  podSelector:
    matchExpressions:
      - {key: app.kubernetes.io/name, operator: In, values: [{{ $repoServer }}]}
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector:
            matchLabels:
              {{- include "tiphys-principal.selector" . | nindent 14 }}
        # For an Argo CD without its own policy.
        - podSelector:
            matchExpressions:
              - {{ include "tiphys-principal.argoCDPods" (list . "server" "application-controller" "applicationset-controller" "notifications-controller") }}
      ports:
        - {port: 8081, protocol: TCP}
    {{- if $isAskedFor }}
    # Its metrics.
    - from:
        - namespaceSelector: {}
      ports:
        - {port: 8084, protocol: TCP}
    {{- end }}
{{- end }}
