# The cluster of the tests. No controller runs there, so the EndpointSlice is written by hand.
{apiVersion: v1, kind: Namespace, metadata: {name: tiphys-catalog}}
---
{apiVersion: v1, kind: Namespace, metadata: {name: shop}}
---
apiVersion: v1
kind: Service
metadata:
  name: web
  namespace: shop
  annotations:
    consul.hashicorp.com/service-sync: "true"
    consul.hashicorp.com/service-tags: blue,public
    consul.hashicorp.com/service-meta-team: shop
spec:
  ports: [{name: http, port: 80, targetPort: 8080, protocol: TCP}]
---
apiVersion: discovery.k8s.io/v1
kind: EndpointSlice
metadata: {name: web-1, namespace: shop, labels: {kubernetes.io/service-name: web}}
addressType: IPv4
ports: [{name: http, port: 8080, protocol: TCP}]
endpoints:
  - {addresses: [192.0.2.1], conditions: {ready: true}}
  - {addresses: [192.0.2.2], conditions: {ready: true}}
---
# The copy of a map of the fleet.
apiVersion: v1
kind: ConfigMap
metadata: {name: web, namespace: tiphys-catalog, labels: {tiphys.io/kv: "true"}}
data: {limit: "50"}
