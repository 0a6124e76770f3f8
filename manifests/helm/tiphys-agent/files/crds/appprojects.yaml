# Copied from manifests/crds: hack/manifests.sh write
# A minimal definition of Argo CD's AppProjects, see applications.yaml.
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: appprojects.argoproj.io
  labels:
    app.kubernetes.io/name: appprojects.argoproj.io
    app.kubernetes.io/part-of: argocd
spec:
  group: argoproj.io
  scope: Namespaced
  names:
    kind: AppProject
    listKind: AppProjectList
    plural: appprojects
    singular: appproject
    shortNames: [appproj, appprojs]
  versions:
    - name: v1alpha1
      served: true
      storage: true
      schema:
        openAPIV3Schema:
          description: Which sources, destinations and kinds a group of applications may use, and who may use it.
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
              type: object
              x-kubernetes-preserve-unknown-fields: true
              properties:
                description:
                  type: string
                  maxLength: 255
                sourceRepos:
                  description: Patterns of the repositories that applications may use.
                  type: array
                  items:
                    type: string
                sourceNamespaces:
                  description: Patterns of the namespaces that applications may live in.
                  type: array
                  items:
                    type: string
                destinations:
                  description: The clusters and namespaces that applications may deploy to.
                  type: array
                  items:
                    type: object
                    x-kubernetes-preserve-unknown-fields: true
                    properties:
                      name:
                        type: string
                      server:
                        type: string
                      namespace:
                        type: string
                clusterResourceWhitelist:
                  type: array
                  items:
                    type: object
                    required: [group, kind]
                    x-kubernetes-preserve-unknown-fields: true
                    properties:
                      group:
                        type: string
                      kind:
                        type: string
                clusterResourceBlacklist:
                  type: array
                  items:
                    type: object
                    required: [group, kind]
                    x-kubernetes-preserve-unknown-fields: true
                    properties:
                      group:
                        type: string
                      kind:
                        type: string
                namespaceResourceWhitelist:
                  type: array
                  items:
                    type: object
                    required: [group, kind]
                    x-kubernetes-preserve-unknown-fields: true
                    properties:
                      group:
                        type: string
                      kind:
                        type: string
                namespaceResourceBlacklist:
                  type: array
                  items:
                    type: object
                    required: [group, kind]
                    x-kubernetes-preserve-unknown-fields: true
                    properties:
                      group:
                        type: string
                      kind:
                        type: string
                roles:
                  description: Named sets of policies, with the groups and tokens that have them.
                  type: array
                  items:
                    type: object
                    required: [name]
                    x-kubernetes-preserve-unknown-fields: true
                    properties:
                      name:
                        type: string
                      policies:
                        type: array
                        items:
                          type: string
                      groups:
                        type: array
                        items:
                          type: string
                syncWindows:
                  description: Times at which syncs are allowed or denied.
                  type: array
                  items:
                    type: object
                    x-kubernetes-preserve-unknown-fields: true
                permitOnlyProjectScopedClusters:
                  type: boolean
            status:
              type: object
              x-kubernetes-preserve-unknown-fields: true
