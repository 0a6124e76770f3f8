# Rendered from manifests/helm/tiphys-principal with the values.yaml beside: hack/manifests.sh write
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: progressiverollouts.tiphys.io
  annotations:
    helm.sh/resource-policy: keep
spec:
  group: tiphys.io
  scope: Namespaced
  names:
    kind: ProgressiveRollout
    listKind: ProgressiveRolloutList
    plural: progressiverollouts
    singular: progressiverollout
  versions:
    - name: v1alpha1
      served: true
      storage: true
      subresources:
        status: {}
      additionalPrinterColumns:
        - {name: Ready, type: string, jsonPath: '.status.conditions[?(@.type=="Ready")].status'}
        - {name: State, type: string, jsonPath: .status.state}
        - {name: Change, type: integer, jsonPath: .status.change}
        - {name: Wave, type: string, jsonPath: .status.wave}
        - {name: Age, type: date, jsonPath: .metadata.creationTimestamp}
      schema:
        openAPIV3Schema:
          description: Gives changes of Applications to one wave of clusters after the other. Only in the principal's namespace.
          type: object
          required: [spec]
          properties:
            # Unknown fields are kept, and the principal reports them. If they were pruned, a misspelt `approvers` would open a gate.
            spec:
              type: object
              x-kubernetes-preserve-unknown-fields: true
              required: [applications, waves]
              properties:
                applications:
                  description: Label selector of the Applications, with matchLabels or matchExpressions.
                  type: object
                  x-kubernetes-preserve-unknown-fields: true
                projects:
                  description: The AppProjects whose Applications it may select. All if not given.
                  type: array
                  minItems: 1
                  items:
                    type: string
                waves:
                  description: A cluster is in the first wave that selects it.
                  type: array
                  minItems: 1
                  items:
                    type: object
                    x-kubernetes-preserve-unknown-fields: true
                    required: [name]
                    properties:
                      name:
                        type: string
                      agents:
                        description: Label selector of the cluster Secrets. All clusters if not given.
                        type: object
                        x-kubernetes-preserve-unknown-fields: true
                      percent:
                        description: Only the clusters whose name hashes into the first so many percent.
                        type: integer
                        minimum: 1
                        maximum: 100
                      quorum:
                        description: In place of spec.quorum.
                        type: integer
                        minimum: 1
                        maximum: 100
                      soak:
                        description: In place of spec.soak.
                        type: string
                      approvers:
                        description: Each has to run `tiphys rollout vote NAME yes --as APPROVER`.
                        type: array
                        items:
                          type: string
                quorum:
                  description: Percentage of a wave's asked clusters that must be healthy, rounded up. 60 if not given.
                  type: integer
                  minimum: 1
                  maximum: 100
                soak:
                  description: How long a cluster must run the change before it votes yes, such as 10m or 1d.
                  type: string
                maxParallel:
                  description: Number of clusters that may have the change without being healthy, or a percentage of all, such as 10%.
                  x-kubernetes-int-or-string: true
                healthTimeout:
                  description: A cluster that is unhealthy with the change for this long votes no. 10m if not given, and 0s for never.
                  type: string
                deadline:
                  description: A wave that is undecided for this long rejects the change, such as 2h.
                  type: string
                onReject:
                  description: Whether clusters keep a rejected change, which is the default, or return to the accepted one.
                  type: string
                  enum: [keep, rollback]
                children:
                  description: Allows an app of apps, although its children follow their own branches.
                  type: string
                  enum: [follow]
            status:
              type: object
              properties:
                observedGeneration: {type: integer, format: int64}
                state: {type: string}
                change: {type: integer, format: int64}
                wave: {type: string}
                conditions:
                  type: array
                  items:
                    type: object
                    required: [type, status]
                    properties:
                      type: {type: string}
                      status: {type: string}
                      reason: {type: string}
                      message: {type: string}
                      observedGeneration: {type: integer, format: int64}
                      lastTransitionTime: {type: string, format: date-time}
---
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
---
# The principal watches rollouts, reports their status, and stores their state in RolloutRecords.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: argocd-agent-principal-rollouts
  namespace: argocd
  labels:
    app.kubernetes.io/name: argocd-agent-principal
    app.kubernetes.io/part-of: argocd-agent
    app.kubernetes.io/component: principal
    app.kubernetes.io/version: 0.3.0
rules:
  - apiGroups: [tiphys.io]
    resources: [progressiverollouts]
    verbs: [list, watch]
  - apiGroups: [tiphys.io]
    resources: [progressiverollouts/status]
    verbs: [patch]
  - apiGroups: [tiphys.io]
    resources: [rolloutrecords]
    verbs: [get, list, watch, create, update]
  # A standby copies both kinds.
  - apiGroups: [tiphys.io]
    resources: [progressiverollouts, rolloutrecords]
    verbs: [get, create, update, patch, delete]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: argocd-agent-principal-rollouts
  namespace: argocd
  labels:
    app.kubernetes.io/name: argocd-agent-principal
    app.kubernetes.io/part-of: argocd-agent
    app.kubernetes.io/component: principal
    app.kubernetes.io/version: 0.3.0
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: argocd-agent-principal-rollouts
subjects:
  - kind: ServiceAccount
    name: argocd-agent-principal
    namespace: argocd
