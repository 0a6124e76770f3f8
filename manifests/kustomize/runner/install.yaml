# Rendered from manifests/helm/tiphys-agent with the values.yaml beside: hack/manifests.sh write
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: tiphys-runner
  namespace: argocd-runner
  labels:
    app.kubernetes.io/name: tiphys-runner
    app.kubernetes.io/part-of: argocd-agent
    app.kubernetes.io/component: runner
    app.kubernetes.io/version: 0.3.0
spec:
  podSelector:
    matchLabels:
      app.kubernetes.io/name: tiphys-runner
      app.kubernetes.io/part-of: argocd-agent
      app.kubernetes.io/component: runner
  # No ingress: a port-forward begins inside the pod.
  policyTypes: [Ingress, Egress]
  egress:
    - ports:
        - {port: 53, protocol: UDP}
        - {port: 53, protocol: TCP}
    # Policies see the port of the pod, not that of its Service.
    - to:
        - namespaceSelector:
            matchLabels:
              kubernetes.io/metadata.name: openshift-dns
      ports:
        - {port: 5353, protocol: UDP}
        - {port: 5353, protocol: TCP}
    - ports:
        - {port: 443, protocol: TCP}
        - {port: 6443, protocol: TCP}
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: tiphys-runner
  namespace: argocd-runner
  labels:
    app.kubernetes.io/name: tiphys-runner
    app.kubernetes.io/part-of: argocd-agent
    app.kubernetes.io/component: runner
    app.kubernetes.io/version: 0.3.0
automountServiceAccountToken: false
---
# The agent reaches the runner by a port-forward.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: tiphys-runner-access
  namespace: argocd-runner
  labels:
    app.kubernetes.io/name: tiphys-runner
    app.kubernetes.io/part-of: argocd-agent
    app.kubernetes.io/component: runner
    app.kubernetes.io/version: 0.3.0
rules:
  - apiGroups: [""]
    resources: [pods]
    verbs: [list]
  - apiGroups: [""]
    resources: [pods/portforward]
    verbs: [get, create]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: tiphys-runner-access
  namespace: argocd-runner
  labels:
    app.kubernetes.io/name: tiphys-runner
    app.kubernetes.io/part-of: argocd-agent
    app.kubernetes.io/component: runner
    app.kubernetes.io/version: 0.3.0
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: tiphys-runner-access
subjects:
  - kind: ServiceAccount
    name: argocd-agent-agent
    namespace: argocd
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: tiphys-runner
  namespace: argocd-runner
  labels:
    app.kubernetes.io/name: tiphys-runner
    app.kubernetes.io/part-of: argocd-agent
    app.kubernetes.io/component: runner
    app.kubernetes.io/version: 0.3.0
spec:
  replicas: 1
  # Never run two pods: one journal knows which runs have started.
  strategy:
    type: Recreate
  selector:
    matchLabels:
      app.kubernetes.io/name: tiphys-runner
      app.kubernetes.io/part-of: argocd-agent
      app.kubernetes.io/component: runner
  template:
    metadata:
      labels:
        app.kubernetes.io/name: tiphys-runner
        app.kubernetes.io/part-of: argocd-agent
        app.kubernetes.io/component: runner
    spec:
      serviceAccountName: tiphys-runner
      automountServiceAccountToken: true
      enableServiceLinks: false
      terminationGracePeriodSeconds: 30
      securityContext:
        fsGroup: 999
        runAsGroup: 999
        runAsNonRoot: true
        runAsUser: 999
        seccompProfile:
          type: RuntimeDefault
      initContainers:
        # The programs are static, so they run in every image.
        - name: programs
          image: tiphys:0.3.0
          imagePullPolicy: IfNotPresent
          args: [runner, copy, /opt/tiphys]
          resources:
            limits:
              memory: 256Mi
            requests:
              cpu: 20m
              memory: 32Mi
          securityContext:
            allowPrivilegeEscalation: false
            capabilities:
              drop:
              - ALL
            readOnlyRootFilesystem: true
          volumeMounts:
            - {name: tiphys-programs, mountPath: /opt/tiphys}
      containers:
        # It listens on loopback only, which no probe reaches.
        - name: runner
          image: "busybox:1.37"
          command: [/opt/tiphys/tiphys, runner]
          args:
            - --listen=127.0.0.1:8505
          resources:
            limits:
              memory: 256Mi
            requests:
              cpu: 20m
              memory: 32Mi
          securityContext:
            allowPrivilegeEscalation: false
            capabilities:
              drop:
              - ALL
            readOnlyRootFilesystem: true
          volumeMounts:
            - {name: tiphys-programs, mountPath: /opt/tiphys, readOnly: true}
            - {name: tiphys-commands, mountPath: /etc/tiphys/commands, readOnly: true}
            - {name: tiphys-data, mountPath: /var/lib/tiphys}
            - {name: tiphys-tmp, mountPath: /tmp}
          env:
            - {name: TIPHYS_RUNNER_SHUTDOWN_TIMEOUT, value: 30s}
      volumes:
        - {name: tiphys-programs, emptyDir: {}}
        - name: tiphys-commands
          configMap: {name: tiphys-commands, optional: true}
        - name: tiphys-data
          emptyDir: {}
        - {name: tiphys-tmp, emptyDir: {}}

