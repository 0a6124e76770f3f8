{{- if include "tiphys-agent.argocd.isInstalled" . }}
{{- $component := "application-controller" }}
{{- $values := default dict .Values.argocd.controller }}
{{- $resources := default (fromYaml "{requests: {cpu: 50m, memory: 256Mi}, limits: {memory: 2Gi}}") $values.resources }}
{{- $metadata := include "tiphys-agent.argocd.metadata" (list . $component) }}
{{ include "tiphys-agent.argocd.serviceAccount" (list . $component $values) }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: argocd-application-controller
  namespace: {{ .Release.Namespace }}
  {{- $metadata | nindent 2 }}
# It has one pod. The field `replicas` is left out, so that an upgrade neither starts a controller that an operator has stopped,
# nor fails on a conflict with that change.
spec:
  serviceName: argocd-application-controller
  # With OrderedReady, no rollback would replace a pod that is not ready.
  podManagementPolicy: Parallel
  selector:
    matchLabels:
      {{- include "tiphys-agent.argocd.selector" $component | nindent 6 }}
  template:
    metadata:
      {{- include "tiphys-agent.argocd.podMetadata" (list . $component $values) | nindent 6 }}
    spec:
      {{- include "tiphys-agent.argocd.pod" (list . $component $values) | nindent 6 }}
      automountServiceAccountToken: true
      containers:
        - name: argocd-application-controller
          image: {{ include "tiphys-agent.argocd.image" . }}
          args: [/usr/local/bin/argocd-application-controller]
          {{- include "tiphys-agent.argocd.container" (list . $resources) | nindent 10 }}
          ports:
            - {name: metrics, containerPort: 8082}
          readinessProbe:
            httpGet: {path: /healthz, port: metrics}
            periodSeconds: 5
            timeoutSeconds: 5
          volumeMounts:
            - {name: home, mountPath: /home/argocd}
            - {name: tmp, mountPath: /tmp}
            {{- with $values.volumeMounts }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          env:
            {{- include "tiphys-agent.argocd.environment" (list . (dict "KUBECACHEDIR" "/tmp/kubecache") $values.env) | trim | nindent 12 }}
      volumes:
        - {name: home, emptyDir: {}}
        - {name: tmp, emptyDir: {}}
        {{- with $values.volumes }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
---
apiVersion: v1
kind: Service
metadata:
  name: argocd-metrics
  namespace: {{ .Release.Namespace }}
  {{- include "tiphys-agent.argocd.metadata" (list . "metrics") | nindent 2 }}
spec:
  selector:
    app.kubernetes.io/name: argocd-application-controller
  ports:
    - {name: metrics, port: 8082, protocol: TCP}
{{- if .Values.rbac.create }}
{{- /* Another Argo CD in the cluster has a ClusterRole of the usual name. */}}
{{- $role := printf "%s-application-controller" (include "tiphys-agent.name" .) }}
---
# The controller deploys any kind. AppProjects limit what each Application may contain.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ $role }}
  {{- $metadata | nindent 2 }}
rules:
  - {apiGroups: ["*"], resources: ["*"], verbs: ["*"]}
  - {nonResourceURLs: ["*"], verbs: ["*"]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: {{ $role }}
  {{- $metadata | nindent 2 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: {{ $role }}}
subjects:
  - {kind: ServiceAccount, name: argocd-application-controller, namespace: {{ .Release.Namespace }}}
{{- end }}
{{- if .Values.networkPolicy.enabled }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: argocd-application-controller
  namespace: {{ .Release.Namespace }}
  {{- $metadata | nindent 2 }}
spec:
  podSelector:
    matchLabels:
      {{- include "tiphys-agent.argocd.selector" $component | nindent 6 }}
  policyTypes: [Ingress]
  {{- with .Values.networkPolicy.metricsFrom }}
  ingress:
    - from:
        {{- toYaml . | nindent 8 }}
      ports:
        - {port: metrics, protocol: TCP}
  {{- end }}
{{- end }}
{{- end }}
