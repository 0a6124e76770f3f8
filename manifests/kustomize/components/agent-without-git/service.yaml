apiVersion: v1
kind: Service
metadata:
  name: argocd-agent-agent-repo-server
  namespace: argocd
spec:
  # A disconnected agent is not ready, and serves stored manifests.
  publishNotReadyAddresses: true
  selector:
    app.kubernetes.io/name: argocd-agent-agent
  ports:
    - {name: repo-server, port: 8081, targetPort: 8081, protocol: TCP}
