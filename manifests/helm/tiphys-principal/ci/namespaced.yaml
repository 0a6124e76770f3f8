# renders: namespace: edge-2
# renders: nodePort: 30443
# renders: externalTrafficPolicy: Local
# renders: loadBalancerClass: example.com/own
rbac: {scope: namespaced, namespaces: [edge-1, edge-2]}
networkPolicy: {enabled: false}
podDisruptionBudget: {enabled: false}
service: {loadBalancerSourceRanges: [10.0.0.0/8], loadBalancerClass: example.com/own, externalTrafficPolicy: Local, nodePort: 30443}
params: {principal.metrics.port: 0}
