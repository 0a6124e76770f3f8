# Limits who may pause, resume and shut down the fleet. Without this policy, everybody who may create ConfigMaps in the
# principal's namespace can do that. Needs Kubernetes 1.30 or newer:
#
#   kubectl apply -f fleet-commands.yaml
#
# Users then need permission to `post` the path of the command, as for the HTTP API: /tiphys/fleet/pause, /tiphys/fleet/resume,
# /tiphys/fleet/shutdown or /tiphys/fleet/pass.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: argocd-agent-fleet-commands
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
        operations: [CREATE, UPDATE, DELETE]
        resources: [configmaps]
  matchConditions:
    # Without the label, or deleted, a command has no effect any more.
    - name: is-a-command
      expression: >-
        (object != null && has(object.metadata.labels) && 'tiphys.io/fleet-record' in object.metadata.labels) ||
        (oldObject != null && has(oldObject.metadata.labels) && 'tiphys.io/fleet-record' in oldObject.metadata.labels)
    # The principal checks the rights of users who log in, and names them. With --metrics-login remote or changes, they need
    # not log in. A standby, which may delete ConfigMaps, copies commands.
    # Add the name of your service account if it differs.
    - name: is-not-checked-by-the-principal
      expression: >-
        !request.userInfo.username.startsWith('system:serviceaccount:' + request.namespace + ':argocd-agent-principal') ||
        (request.operation == 'CREATE' &&
        !(has(object.data) && 'authenticated_as' in object.data && object.data.authenticated_as != '') &&
        !authorizer.group('').resource('configmaps').namespace(request.namespace).check('delete').allowed())
    # Controllers delete ConfigMaps with their namespace.
    - name: is-not-from-kubernetes
      expression: >-
        !request.userInfo.username.startsWith('system:serviceaccount:kube-system:') &&
        request.userInfo.username != 'system:kube-controller-manager'
  variables:
    - name: command
      expression: "request.operation == 'CREATE' && has(object.data) && 'command' in object.data ? object.data.command : 'running'"
    - name: path
      expression: "'/tiphys/fleet/' + (variables.command == 'running' ? 'resume' : variables.command)"
  validations:
    - expression: authorizer.path(variables.path).check('post').allowed()
      messageExpression: "'you need permission to post ' + variables.path"
      reason: Forbidden
    - expression: >-
        request.operation != 'CREATE' || (has(object.data) && 'authenticated_as' in object.data &&
        object.data.authenticated_as == request.userInfo.username)
      message: the command does not name you as its author
      reason: Forbidden
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: argocd-agent-fleet-commands
  labels:
    app.kubernetes.io/name: argocd-agent-principal
    app.kubernetes.io/part-of: argocd-agent
    app.kubernetes.io/component: principal
spec:
  policyName: argocd-agent-fleet-commands
  validationActions: [Deny]
