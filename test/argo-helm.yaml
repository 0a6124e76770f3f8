# Labels and ports as the chart argo-cd 10.1.1 of argoproj/argo-helm renders them for a release named argocd. No package registry
# of the other checks has that chart. The HAProxy is that of redis-ha.enabled, from the chart redis-ha 4.39.0.
#
# The chart's policy for Redis is left out, as by global.networkPolicy.create=false; that of Argo CD's manifests is alike.
kind: Pod
metadata: {labels: {app.kubernetes.io/name: argocd-server, app.kubernetes.io/part-of: argocd}}
---
kind: Pod
metadata: {labels: {app.kubernetes.io/name: argocd-repo-server, app.kubernetes.io/part-of: argocd}}
---
kind: Pod
metadata: {labels: {app.kubernetes.io/name: argocd-application-controller, app.kubernetes.io/part-of: argocd}}
---
# The server with nameOverride=renamed.
kind: Pod
metadata: {labels: {app.kubernetes.io/name: renamed-server, app.kubernetes.io/part-of: argocd}}
---
kind: Pod
metadata: {labels: {app.kubernetes.io/name: argocd-redis, app.kubernetes.io/part-of: argocd}}
spec: {containers: [{ports: [{name: redis, containerPort: 6379}]}]}
---
apiVersion: v1
kind: Service
metadata: {name: argocd-redis}
spec: {selector: {app.kubernetes.io/name: argocd-redis}, ports: [{port: 6379, targetPort: redis}]}
---
kind: Pod
metadata: {labels: {app.kubernetes.io/name: argocd-redis-ha-haproxy, app: redis-ha-haproxy}}
spec: {containers: [{ports: [{name: redis, containerPort: 6379}]}]}
---
apiVersion: v1
kind: Service
metadata: {name: argocd-redis-ha-haproxy}
spec: {selector: {app: redis-ha-haproxy}, ports: [{port: 6379, targetPort: redis}]}
