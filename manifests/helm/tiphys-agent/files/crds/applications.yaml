# Copied from manifests/crds: hack/manifests.sh write
# A minimal definition of Argo CD's Applications, for clusters without Argo CD's manifests. Names and top-level fields are
# the same, and the status is not a subresource either. Nested fields have no schema, so objects of any Argo CD v3 are
# stored without pruning.
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: applications.argoproj.io
  labels:
    app.kubernetes.io/name: applications.argoproj.io
    app.kubernetes.io/part-of: argocd
spec:
  group: argoproj.io
  scope: Namespaced
  names:
    kind: Application
    listKind: ApplicationList
    plural: applications
    singular: application
    shortNames: [app, apps]
  versions:
    - name: v1alpha1
      served: true
      storage: true
      subresources: {}
      additionalPrinterColumns:
        - name: Sync Status
          type: string
          jsonPath: .status.sync.status
        - name: Health Status
          type: string
          jsonPath: .status.health.status
        - name: Revision
          type: string
          jsonPath: .status.sync.revision
          priority: 10
        - name: Project
          type: string
          jsonPath: .spec.project
          priority: 10
      schema:
        openAPIV3Schema:
          description: What is to be deployed, from where, and to which cluster.
          type: object
          required: [metadata, spec]
          properties:
            apiVersion:
              type: string
            kind:
              type: string
            metadata:
              type: object
            spec:
              description: The state that is wanted.
              type: object
              required: [destination, project]
              x-kubernetes-preserve-unknown-fields: true
              properties:
                project:
                  description: The AppProject that this application belongs to.
                  type: string
                destination:
                  description: The cluster, by name or by address, and the namespace in it.
                  type: object
                  x-kubernetes-preserve-unknown-fields: true
                  properties:
                    name:
                      type: string
                    server:
                      type: string
                    namespace:
                      type: string
                source:
                  description: Where the manifests come from.
                  type: object
                  required: [repoURL]
                  x-kubernetes-preserve-unknown-fields: true
                  properties:
                    repoURL:
                      type: string
                    path:
                      type: string
                    chart:
                      type: string
                    targetRevision:
                      type: string
                sources:
                  description: Several places at once; they take the place of source.
                  type: array
                  items:
                    type: object
                    required: [repoURL]
                    x-kubernetes-preserve-unknown-fields: true
                    properties:
                      repoURL:
                        type: string
                      path:
                        type: string
                      chart:
                        type: string
                      targetRevision:
                        type: string
                      ref:
                        type: string
                revisionHistoryLimit:
                  type: integer
                  format: int64
                syncPolicy:
                  description: When and how a sync happens by itself.
                  type: object
                  x-kubernetes-preserve-unknown-fields: true
                  properties:
                    syncOptions:
                      type: array
                      items:
                        type: string
            status:
              description: What the application controller observed.
              type: object
              x-kubernetes-preserve-unknown-fields: true
              properties:
                sync:
                  type: object
                  required: [status]
                  x-kubernetes-preserve-unknown-fields: true
                  properties:
                    status:
                      type: string
                    revision:
                      type: string
                    revisions:
                      type: array
                      items:
                        type: string
                health:
                  type: object
                  x-kubernetes-preserve-unknown-fields: true
                  properties:
                    status:
                      type: string
                    message:
                      type: string
                    lastTransitionTime:
                      type: string
                      format: date-time
                reconciledAt:
                  type: string
                  format: date-time
                observedAt:
                  type: string
                  format: date-time
            operation:
              description: A sync that someone asked for and that has not yet begun.
              type: object
              x-kubernetes-preserve-unknown-fields: true
              properties:
                initiatedBy:
                  type: object
                  x-kubernetes-preserve-unknown-fields: true
                  properties:
                    automated:
                      type: boolean
                    username:
                      type: string
