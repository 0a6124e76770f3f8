# Restricts the principal's right to create and update Secrets to Argo CD's cluster Secrets, join tokens and its own
# certificates, which a role cannot express. Without this policy, an attacker with the principal's credentials could create
# a token for any service account in its namespace. Needs Kubernetes 1.30 or newer. The chart installs it; without the chart:
#
#   kubectl apply -f manifests/admission/principal-secrets.yaml
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: argocd-agent-principal-secrets
  labels:
    app.kubernetes.io/name: argocd-agent-principal
    app.kubernetes.io/part-of: argocd-agent
    app.kubernetes.io/component: principal
spec:
  failurePolicy: Fail
  matchConstraints:
    resourceRules:
      - apiGroups: [""]
        apiVersions: [v1]
        operations: [CREATE, UPDATE]
        resources: [secrets]
  matchConditions:
    # The chart names its service account here. Without the chart, this matches principals in all namespaces: add the name of
    # your service account if it differs.
    - name: is-a-principal
      expression: >-
        request.userInfo.username.startsWith('system:serviceaccount:' + request.namespace + ':argocd-agent-principal')
  variables:
    - name: isOfCluster
      expression: >-
        object.type == 'Opaque' && has(object.metadata.labels) &&
        'argocd.argoproj.io/secret-type' in object.metadata.labels &&
        object.metadata.labels['argocd.argoproj.io/secret-type'] == 'cluster'
    # `argocd cluster set --label` removes the agent's label. The URL still has agentName=, whose base64 depends on its position.
    - name: wasOfAgent
      expression: >-
        oldObject != null && ((has(oldObject.metadata.labels) &&
        'argocd-agent.argoproj-labs.io/agent-name' in oldObject.metadata.labels) ||
        (has(oldObject.data) && 'server' in oldObject.data &&
        string(oldObject.data.server).matches('YWdlbnROYW1lP|FnZW50TmFtZT|hZ2VudE5hbWU9')))
    # The principal renews its own certificates. A Secret with another name than these must ask for that by its label.
    - name: isRenewed
      expression: >-
        oldObject != null && (object.metadata.name in ['argocd-agent-principal-tls', 'argocd-agent-resource-proxy-tls',
        'argocd-redis-proxy-tls', 'argocd-agent-shared-client-tls', 'argocd-agent-cluster-client'] ||
        (oldObject.type == 'kubernetes.io/tls' && has(oldObject.metadata.labels) &&
        'tiphys.io/renew' in oldObject.metadata.labels && oldObject.metadata.labels['tiphys.io/renew'] == 'true'))
    # A standby copies the Secrets of Argo CD. Only the role for a second site lets a principal delete Secrets.
    - name: isCopied
      expression: >-
        object.type != 'kubernetes.io/service-account-token' && has(object.metadata.labels) &&
        'argocd.argoproj.io/secret-type' in object.metadata.labels &&
        (oldObject == null || (has(oldObject.metadata.labels) &&
        'argocd.argoproj.io/secret-type' in oldObject.metadata.labels)) &&
        authorizer.group('').resource('secrets').namespace(request.namespace).check('delete').allowed()
  validations:
    - expression: >-
        (request.operation == 'UPDATE' && object.metadata.name.startsWith('argocd-agent-join-tokens-')) ||
        variables.isCopied || variables.isRenewed ||
        (variables.isOfCluster && (request.operation == 'CREATE' ? object.metadata.name.startsWith('cluster-') : variables.wasOfAgent))
      message: a principal makes and changes cluster Secrets of agents and renews its own certificates, and writes no other Secrets
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: argocd-agent-principal-secrets
  labels:
    app.kubernetes.io/name: argocd-agent-principal
    app.kubernetes.io/part-of: argocd-agent
    app.kubernetes.io/component: principal
spec:
  policyName: argocd-agent-principal-secrets
  validationActions: [Deny]
