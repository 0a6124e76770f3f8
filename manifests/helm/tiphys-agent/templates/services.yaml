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
