# Admits the principal to the control plane's repo-server, which Argo CD's own NetworkPolicy keeps to its components. Needed for
# rendering at the control plane, and with --compare-rollout-manifests:
#
#   kubectl apply --namespace argocd -f manifests/network/argocd-repo-server.yaml
#
# The chart has it as networkPolicy.argocdRepoServer. Where the repo-server has no policy yet, this one shuts out all others.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: argocd-repo-server-tiphys
spec:
  podSelector:
    matchLabels:
      app.kubernetes.io/name: argocd-repo-server
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector:
            matchLabels:
              app.kubernetes.io/part-of: argocd-agent
              app.kubernetes.io/component: principal
        # For an Argo CD without its own policy.
        - podSelector:
            matchExpressions:
              - key: app.kubernetes.io/name
                operator: In
                values: [argocd-server, argocd-application-controller, argocd-applicationset-controller, argocd-notifications-controller]
      ports:
        - {port: 8081, protocol: TCP}
    # Its metrics.
    - from:
        - namespaceSelector: {}
      ports:
        - {port: 8084, protocol: TCP}
