{{- if .Values.networkPolicy.enabled }}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ include "tiphys-principal.name" . }}
  {{- include "tiphys-principal.metadata" . | nindent 2 }}
spec:
  podSelector:
    matchLabels:
      {{- include "tiphys-principal.selector" . | nindent 6 }}
  policyTypes: [Ingress, Egress]
  ingress:
    # Agents and a second site may connect from any address. They are authenticated by their certificates.
    - ports:
        - {port: principal, protocol: TCP}
    # Only Argo CD: the Redis proxy accepts the password of Redis, which other pods may know.
    - from:
        {{- include "tiphys-principal.argoCD" (list . "server" "repo-server" "application-controller") | nindent 8 }}
      ports:
        - {port: resource-proxy, protocol: TCP}
        - {port: redis-proxy, protocol: TCP}
    {{- if gt (include "tiphys-principal.replicas" . | int) 1 }}
    # The principals forward requests to each other.
    - from:
        - podSelector:
            matchLabels:
              {{- include "tiphys-principal.selector" . | nindent 14 }}
      ports:
        - {port: peers, protocol: TCP}
    {{- end }}
    {{- with .Values.networkPolicy.metricsFrom }}
    - from:
        {{- toYaml . | nindent 8 }}
      ports:
        - {port: metrics, protocol: TCP}
        - {port: healthz, protocol: TCP}
    {{- end }}
    {{- if and (include "tiphys-principal.webPort" .) .Values.networkPolicy.webFrom }}
    - from:
        {{- toYaml .Values.networkPolicy.webFrom | nindent 8 }}
      ports:
        - {port: web, protocol: TCP}
    {{- end }}
    {{- with .Values.networkPolicy.extraIngress }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
  egress:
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
    - ports:
        {{- range .Values.networkPolicy.apiServerPorts }}
        - {port: {{ . }}, protocol: TCP}
        {{- end }}
    - to:
        {{- include "tiphys-principal.argoCD" (list . "redis" "redis-ha-haproxy") | nindent 8 }}
      ports:
        - {port: 6379, protocol: TCP}
    {{- if gt (include "tiphys-principal.replicas" . | int) 1 }}
    - to:
        - podSelector:
            matchLabels:
              {{- include "tiphys-principal.selector" . | nindent 14 }}
      ports:
        - {port: peers, protocol: TCP}
    {{- end }}
    {{- if or (include "tiphys-principal.usesRepoServer" .) (include "tiphys-principal.param" (list . "principal.repo-server-address")) }}
    # The repo-server, in any namespace. Its pods have the port 8081, whichever its Service has.
    - ports:
        {{- $address := include "tiphys-principal.param" (list . "principal.repo-server-address") | default ":8081" }}
        {{- range list "8081" (splitList ":" $address | last) | uniq }}
        - {port: {{ . }}, protocol: TCP}
        {{- end }}
    {{- else }}
    # The repo-server, for clusters whose manifests the control plane renders.
    - to:
        {{- include "tiphys-principal.argoCD" (list . "repo-server") | nindent 8 }}
      ports:
        - {port: 8081, protocol: TCP}
    {{- end }}
    {{- with include "tiphys-principal.param" (list . "principal.ha-peer-address") }}
    # The other site.
    - ports:
        - {port: {{ splitList ":" . | last }}, protocol: TCP}
    {{- end }}
    {{- with include "tiphys-principal.brokerPorts" . }}
    # Brokers.
    - ports:
        {{- range splitList "," . }}
        - {port: {{ . }}, protocol: TCP}
        {{- end }}
    {{- end }}
    {{- with .Values.networkPolicy.extraEgress }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
{{- end }}
