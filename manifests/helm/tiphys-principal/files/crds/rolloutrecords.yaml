apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: rolloutrecords.tiphys.io
  annotations:
    helm.sh/resource-policy: keep
spec:
  group: tiphys.io
  scope: Namespaced
  names:
    kind: RolloutRecord
    listKind: RolloutRecordList
    plural: rolloutrecords
    singular: rolloutrecord
  versions:
    - name: v1alpha1
      served: true
      storage: true
      schema:
        openAPIV3Schema:
          description: >-
            State of gated rollouts, which only principals write. agent.NAME has the spec of each pinned Application of an agent, and
            rollout.NAME the change, waves and approvals of a rollout.
          type: object
          properties:
            spec:
              type: object
              x-kubernetes-preserve-unknown-fields: true
