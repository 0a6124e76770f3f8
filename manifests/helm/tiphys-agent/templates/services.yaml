{{- $name := include "tiphys-agent.name" . }}
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-metrics
  {{- include "tiphys-agent.metadata" . | nindent 2 }}
spec:
  # A disconnected agent is not ready.
  publishNotReadyAddresses: true
  selector:
    {{- include "tiphys-agent.selector" . | nindent 4 }}
  ports:
    - {name: metrics, port: 8181, targetPort: metrics, protocol: TCP}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-healthz
  {{- include "tiphys-agent.metadata" . | nindent 2 }}
spec:
  # A disconnected agent is not ready.
  publishNotReadyAddresses: true
  selector:
    {{- include "tiphys-agent.selector" . | nindent 4 }}
  ports:
    - {name: healthz, port: 8002, targetPort: healthz, protocol: TCP}
{{- if (.Values.messages).tokenSecret }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-messages
  {{- include "tiphys-agent.metadata" . | nindent 2 }}
spec:
  # A disconnected agent is not ready, and queues messages.
  publishNotReadyAddresses: true
  selector:
    {{- include "tiphys-agent.selector" . | nindent 4 }}
  ports:
    - {name: messages, port: 80, targetPort: messages, protocol: TCP}
{{- end }}
{{- with include "tiphys-agent.repoServerPort" . | int }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-repo-server
  {{- include "tiphys-agent.metadata" $ | nindent 2 }}
spec:
  # A disconnected agent is not ready, and serves stored manifests.
  publishNotReadyAddresses: true
  selector:
    {{- include "tiphys-agent.selector" $ | nindent 4 }}
  ports:
    - {name: repo-server, port: {{ . }}, targetPort: repo-server, protocol: TCP}
{{- end }}
