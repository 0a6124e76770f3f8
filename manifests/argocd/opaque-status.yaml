# An optional JSON patch for the CRD applications.argoproj.io at the control plane. Without a schema for statuses, the API server
# needs much less CPU time for each write, and stores the same data. See docs/src/sizing.md.
- op: replace
  path: /spec/versions/0/schema/openAPIV3Schema/properties/status
  value:
    type: object
    x-kubernetes-preserve-unknown-fields: true
