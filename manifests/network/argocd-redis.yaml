# Admits principal and agents to Argo CD's Redis, which Argo CD's own NetworkPolicy keeps to its components. The charts
# do that themselves (networkPolicy.argocdRedis). With kustomize, on both sides:
#
#   kubectl apply --namespace argocd -f manifests/network/argocd-redis.yaml
#
# Where Redis has no policy yet, this one shuts out all others, such as Prometheus.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: argocd-redis-tiphys
spec:
  podSelector:
    matchExpressions:
      - {key: app.kubernetes.io/name, operator: In, values: [argocd-redis, argocd-redis-ha-haproxy]}
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector:
            matchLabels:
              app.kubernetes.io/part-of: argocd-agent
        # For an Argo CD without its own policy.
        - podSelector:
            matchExpressions:
              - {key: app.kubernetes.io/name, operator: In, values: [argocd-server, argocd-repo-server, argocd-application-controller]}
      ports:
        - {port: 6379, protocol: TCP}
