# manifests/admission and manifests/network have these two policies, which not every cluster can take.
rbac: {scope: cluster, admissionPolicy: false}
networkPolicy: {argocdRedis: false}
