# Triggers for Argo CD's notifications, which docs/src/argo-tools.md explains. Add them to the ConfigMap that you have.
apiVersion: v1
kind: ConfigMap
metadata:
  name: argocd-notifications-cm
data:
  trigger.on-cluster-offline: |
    - when: any(app.status?.conditions ?? [], .type in ['ClusterUnreachableError', 'ControllerStalledError'])
      send: [cluster-offline]
  template.cluster-offline: |
    message: "{{.app.metadata.name}}: {{.app.status.health.message}}"
  trigger.on-approval-required: |
    - when: any(app.status?.conditions ?? [], .type == 'ApprovalRequiredWarning')
      send: [approval-required]
  template.approval-required: |
    message: '{{.app.metadata.name}}: {{range .app.status.conditions}}{{if eq .type "ApprovalRequiredWarning"}}{{.message}}{{end}}{{end}}'
  trigger.on-deployed: |
    - when: >-
        app.status?.operationState?.phase == 'Succeeded' and app.status?.health?.status == 'Healthy'
        and app.status?.operationState?.operation?.sync?.dryRun != true
      oncePer: "[app.status?.operationState?.syncResult?.revision, app.status?.operationState?.syncResult?.revisions]"
      send: [app-deployed]
  trigger.on-deleted: |
    - when: app.metadata.deletionTimestamp != nil or any(app.status?.conditions ?? [], .type == 'DeletionInProgress')
      oncePer: app.metadata.name
      send: [app-deleted]
