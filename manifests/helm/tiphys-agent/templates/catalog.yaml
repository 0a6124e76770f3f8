{{- /* helm upgrade --reuse-values ignores the defaults of values.yaml, so every value of the catalog may be missing. */ -}}
{{- if (.Values.catalog).enabled }}
{{- $catalog := .Values.catalog }}
{{- $name := include "tiphys-agent.catalog.name" . }}
{{- $onNodes := eq (default "Deployment" $catalog.kind) "DaemonSet" }}
{{- $scheme := ternary "HTTP" "HTTPS" (empty $catalog.tlsSecret) }}
{{- $resources := default .Values.resources $catalog.resources }}
{{- if and $onNodes (not $catalog.tokenSecret) (not $catalog.anonymousHostPort) }}
{{- fail "a DaemonSet opens port 8500 of each node: set catalog.tokenSecret, or catalog.anonymousHostPort" }}
{{- end }}
apiVersion: apps/v1
kind: {{ ternary "DaemonSet" "Deployment" $onNodes }}
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace }}
  {{- include "tiphys-agent.catalog.labels" . | nindent 2 }}
spec:
  {{- if not $onNodes }}
  replicas: {{ default 1 $catalog.replicas }}
  # An old pod answers until a new one is ready.
  strategy:
    rollingUpdate: {maxSurge: 1, maxUnavailable: 0}
  {{- end }}
  selector:
    matchLabels:
      {{- include "tiphys-agent.catalog.selector" . | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "tiphys-agent.catalog.selector" . | nindent 8 }}
        {{- include "tiphys-agent.podLabels" (list . dict) | nindent 8 }}
    spec:
      serviceAccountName: {{ $name }}
      automountServiceAccountToken: true
      # The variables of its own Service would begin with TIPHYS_CATALOG_, like its options.
      enableServiceLinks: false
      securityContext:
        {{- toYaml .Values.podSecurityContext | nindent 8 }}
      {{- with include "tiphys-agent.imagePullSecrets" . }}
      imagePullSecrets:
        {{- . | nindent 8 }}
      {{- end }}
      {{- with .Values.priorityClassName }}
      priorityClassName: {{ . }}
      {{- end }}
      containers:
        - name: catalog
          image: {{ include "tiphys-agent.image" . }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          args:
            - catalog
            - serve
            - --datacenter={{ required "catalog.datacenter is missing: this cluster's name, such as edge-1" $catalog.datacenter }}
            - --http-address=:8500
            - --dns-address=:8600
            {{- if $catalog.tokenSecret }}
            - --token-file=/etc/tiphys/catalog/token
            {{- else if include "tiphys-agent.catalog.makesToken" . }}
            - --token-secret=token
            {{- else }}
            - --anonymous
            {{- end }}
            {{- if $catalog.tlsSecret }}
            - --tls-cert=/etc/tiphys/catalog-tls/tls.crt
            - --tls-key=/etc/tiphys/catalog-tls/tls.key
            {{- end }}
            {{- with $catalog.exportServices }}
            - {{ printf "--export-services=%s" (join "," .) | quote }}
            {{- end }}
            {{- with $catalog.exportTo }}
            - {{ printf "--export-to=%s" (join "," .) | quote }}
            {{- end }}
            {{- range $catalog.args }}
            - {{ quote . }}
            {{- end }}
          env:
            - name: TIPHYS_CATALOG_POD_ADDRESS
              valueFrom:
                fieldRef: {fieldPath: status.podIP}
            - {name: TIPHYS_CATALOG_SHUTDOWN_DELAY, value: 5s}
            {{- if (($resources).limits).memory }}
            - name: TIPHYS_CATALOG_MEMORY_LIMIT
              valueFrom:
                resourceFieldRef: {resource: limits.memory, divisor: "1"}
            {{- end }}
          ports:
            - {name: http, containerPort: 8500{{ if $onNodes }}, hostPort: 8500{{ end }}}
            - {name: peer, containerPort: 8503}
            - {name: dns, containerPort: 8600, protocol: UDP}
            - {name: dns-tcp, containerPort: 8600, protocol: TCP}
          startupProbe:
            httpGet: {path: /livez, port: http, scheme: {{ $scheme }}}
            periodSeconds: 2
            failureThreshold: 60
          livenessProbe:
            httpGet: {path: /livez, port: http, scheme: {{ $scheme }}}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /healthz, port: http, scheme: {{ $scheme }}}
            periodSeconds: 5
            timeoutSeconds: 5
          resources:
            {{- toYaml $resources | nindent 12 }}
          securityContext:
            {{- toYaml .Values.securityContext | nindent 12 }}
      {{- if or $catalog.tokenSecret $catalog.tlsSecret }}
          volumeMounts:
            {{- if $catalog.tokenSecret }}
            - {name: token, mountPath: /etc/tiphys/catalog, readOnly: true}
            {{- end }}
            {{- if $catalog.tlsSecret }}
            - {name: tls, mountPath: /etc/tiphys/catalog-tls, readOnly: true}
            {{- end }}
      volumes:
        {{- with $catalog.tokenSecret }}
        - name: token
          secret:
            secretName: {{ quote . }}
            items:
              - {key: token, path: token}
        {{- end }}
        {{- with $catalog.tlsSecret }}
        - name: tls
          secret:
            secretName: {{ quote . }}
        {{- end }}
      {{- end }}
      {{- with default .Values.nodeSelector $catalog.nodeSelector }}
      nodeSelector:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with default .Values.tolerations $catalog.tolerations }}
      tolerations:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- if not $onNodes }}
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              {{- include "tiphys-agent.catalog.selector" . | nindent 14 }}
      {{- end }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace }}
  {{- include "tiphys-agent.catalog.labels" . | nindent 2 }}
spec:
  {{- with $catalog.clusterIP }}
  clusterIP: {{ quote . }}
  {{- end }}
  selector:
    {{- include "tiphys-agent.catalog.selector" . | nindent 4 }}
  ports:
    - {name: http, port: 8500, targetPort: http, protocol: TCP}
    {{- if $catalog.tlsSecret }}
    - {name: https, port: 8501, targetPort: http, protocol: TCP}
    {{- end }}
    - {name: http-8502, port: 8502, targetPort: http, protocol: TCP}
    - {name: dns, port: 53, targetPort: dns, protocol: UDP}
    - {name: dns-tcp, port: 53, targetPort: dns-tcp, protocol: TCP}
{{- /* Draining a node does not evict the pods of a DaemonSet. */}}
{{- if and .Values.podDisruptionBudget.enabled (not $onNodes) }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace }}
  {{- include "tiphys-agent.catalog.labels" . | nindent 2 }}
spec:
  maxUnavailable: 1
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels:
      {{- include "tiphys-agent.catalog.selector" . | nindent 6 }}
{{- end }}
{{- if (.Values.serviceMonitor).enabled }}
---
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "tiphys-agent.catalog.selector" . | nindent 4 }}
    {{- include "tiphys-agent.objectLabels" (list . .Values.serviceMonitor.additionalLabels) | nindent 4 }}
spec:
  selector:
    matchLabels:
      {{- include "tiphys-agent.catalog.selector" . | nindent 6 }}
  endpoints:
    {{- $endpoint := dict "port" "http" }}
    {{- with $catalog.tlsSecret }}
    {{- $tls := dict "ca" (dict "secret" (dict "name" . "key" "ca.crt")) "serverName" (printf "%s.%s.svc" $name $.Release.Namespace) }}
    {{- $endpoint = dict "port" "http" "scheme" "https" "tlsConfig" $tls }}
    {{- end }}
    {{- list (merge $endpoint (omit .Values.serviceMonitor "enabled" "additionalLabels")) | toYaml | nindent 4 }}
{{- end }}
{{- if .Values.networkPolicy.enabled }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace }}
  {{- include "tiphys-agent.catalog.labels" . | nindent 2 }}
spec:
  podSelector:
    matchLabels:
      {{- include "tiphys-agent.catalog.selector" . | nindent 6 }}
  policyTypes: [Ingress, Egress]
  ingress:
    - from:
        {{- toYaml (default (list (dict "namespaceSelector" dict)) $catalog.clientsFrom) | nindent 8 }}
      ports:
        - {port: http, protocol: TCP}
        - {port: dns, protocol: UDP}
        - {port: dns-tcp, protocol: TCP}
    # Other catalogs, also sidecars, pass heartbeats on. They prove that they may read the Lease.
    - from:
        - namespaceSelector: {}
      ports:
        - {port: peer, protocol: TCP}
  egress:
    {{- include "tiphys-agent.dns" . | nindent 4 }}
    - ports:
        {{- range .Values.networkPolicy.apiServerPorts }}
        - {port: {{ . }}, protocol: TCP}
        {{- end }}
    # Checks of registered services, and other catalogs.
    - to:
        - namespaceSelector: {}
      ports:
        - {protocol: TCP}
    {{- with $catalog.egress }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
{{- end }}
{{- end }}
