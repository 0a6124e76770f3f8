{{- if include "tiphys-agent.argocd.isInstalled" . }}
{{- $values := default dict .Values.argocd.repoServer }}
{{- $resources := default (fromYaml "{requests: {cpu: 20m, memory: 64Mi}, limits: {memory: 1Gi}}") $values.resources }}
{{- $image := include "tiphys-agent.argocd.image" . }}
{{- with $values.image }}{{ $image = include "tiphys-agent.argocd.fromRegistry" (list $ .) }}{{ end }}
{{- $metadata := include "tiphys-agent.argocd.metadata" (list . "repo-server") }}
{{ include "tiphys-agent.argocd.serviceAccount" (list . "repo-server" $values) }}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: argocd-repo-server
  namespace: {{ .Release.Namespace }}
  {{- $metadata | nindent 2 }}
spec:
  # No pod if the control plane renders. The Deployment stays, because an Application may not prune it.
  replicas: {{ if include "tiphys-agent.repoServerPort" . | int }}0{{ else }}1{{ end }}
  selector:
    matchLabels:
      {{- include "tiphys-agent.argocd.selector" "repo-server" | nindent 6 }}
  template:
    metadata:
      {{- include "tiphys-agent.argocd.podMetadata" (list . "repo-server" $values) | nindent 6 }}
    spec:
      {{- include "tiphys-agent.argocd.pod" (list . "repo-server" $values) | nindent 6 }}
      automountServiceAccountToken: {{ default false $values.automountServiceAccountToken }}
      {{- if or $values.sidecars $values.initContainers }}
      initContainers:
        {{- if $values.sidecars }}
        # The sidecar of a plugin starts this binary.
        - name: copy-plugin-server
          image: {{ $image }}
          command: [cp, -f, /usr/local/bin/argocd, /var/run/argocd/argocd-cmp-server]
          {{- include "tiphys-agent.argocd.container" (list . $resources) | nindent 10 }}
          volumeMounts:
            - {name: var-files, mountPath: /var/run/argocd}
        {{- end }}
        {{- with $values.initContainers }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
      {{- end }}
      containers:
        - name: argocd-repo-server
          image: {{ $image }}
          # These are arguments, so that the image's entrypoint reaps the processes that Git leaves behind.
          args: [/usr/local/bin/argocd-repo-server]
          {{- include "tiphys-agent.argocd.container" (list . $resources) | nindent 10 }}
          ports:
            - {name: server, containerPort: 8081}
            - {name: metrics, containerPort: 8084}
          readinessProbe:
            httpGet: {path: /healthz, port: metrics}
            periodSeconds: 5
            timeoutSeconds: 5
          livenessProbe:
            httpGet: {path: "/healthz?full=true", port: metrics}
            periodSeconds: 30
            timeoutSeconds: 10
            failureThreshold: 5
          volumeMounts:
            - {name: ssh-known-hosts, mountPath: /app/config/ssh}
            - {name: tls-certs, mountPath: /app/config/tls}
            - {name: gpg-keys, mountPath: /app/config/gpg/source}
            - {name: gpg-keyring, mountPath: /app/config/gpg/keys}
            - {name: plugins, mountPath: /home/argocd/cmp-server/plugins}
            - {name: helm-working-dir, mountPath: /helm-working-dir}
            - {name: tmp, mountPath: /tmp}
            {{- with $values.volumeMounts }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          env:
            {{- $helm := dict "HELM_CACHE_HOME" "/helm-working-dir" "HELM_CONFIG_HOME" "/helm-working-dir" "HELM_DATA_HOME" "/helm-working-dir" }}
            {{- include "tiphys-agent.argocd.environment" (list . $helm $values.env) | trim | nindent 12 }}
          {{- with $values.envFrom }}
          envFrom:
            {{- toYaml . | nindent 12 }}
          {{- end }}
        {{- with $values.sidecars }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
      # These have their usual names, by which sidecars mount them.
      volumes:
        - {name: ssh-known-hosts, configMap: {name: argocd-ssh-known-hosts-cm}}
        - {name: tls-certs, configMap: {name: argocd-tls-certs-cm}}
        # A managed agent creates this ConfigMap.
        - {name: gpg-keys, configMap: {name: argocd-gpg-keys-cm, optional: true}}
        {{- range list "gpg-keyring" "plugins" "var-files" "helm-working-dir" "tmp" }}
        - {name: {{ . }}, emptyDir: {}}
        {{- end }}
        {{- with $values.volumes }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
      {{- with .Values.hostAliases }}
      hostAliases:
        {{- toYaml . | nindent 8 }}
      {{- end }}
---
apiVersion: v1
kind: Service
metadata:
  name: argocd-repo-server
  namespace: {{ .Release.Namespace }}
  {{- $metadata | nindent 2 }}
spec:
  selector:
    app.kubernetes.io/name: argocd-repo-server
  ports:
    - {name: server, port: 8081, protocol: TCP}
    - {name: metrics, port: 8084, protocol: TCP}
{{- if .Values.networkPolicy.enabled }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: argocd-repo-server
  namespace: {{ .Release.Namespace }}
  {{- $metadata | nindent 2 }}
spec:
  podSelector:
    matchLabels:
      {{- include "tiphys-agent.argocd.selector" "repo-server" | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    # Only the controller: the port has no authentication.
    - from:
        - podSelector:
            matchLabels:
              {{- include "tiphys-agent.argocd.selector" "application-controller" | nindent 14 }}
      ports:
        - {port: server, protocol: TCP}
    {{- with .Values.networkPolicy.metricsFrom }}
    - from:
        {{- toYaml . | nindent 8 }}
      ports:
        - {port: metrics, protocol: TCP}
    {{- end }}
{{- end }}
{{- end }}
