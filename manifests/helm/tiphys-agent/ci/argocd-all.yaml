# renders: image: "mirror.example.com:5000/cache/argoproj/argocd:v3.4.3"
# renders: image: "mirror.example.com:5000/cache/docker/library/redis:
# renders: "installationID": "007"
# renders: "sourceHydrator.commitMessageTemplate": "{{ .kept }}\n---\n\n"
# renders: {"name":"ARGOCD_NEWER","valueFrom":{"configMapKeyRef":{"key":"controller.newer"
# renders: {"name":"ARGOCD_EXEC_TIMEOUT","value":"3m"}
# renders: {"name":"ARGOCD_EXEC_TIMEOUT","value":"5m"}
# renders: "ssh_known_hosts": "git.example.com ssh-ed25519 AAAA\n"
# renders: "git.example.com": "PEM"
# renders: name: pull-argocd
# renders: name: copy-plugin-server
# renders: pool: large
# renders: iam.example.com/role: charts
params: {agent.mode: autonomous, agent.server.address: principal.example.com}
commonLabels: {team: platform}
imagePullSecrets: [{name: pull}]
nodeSelector: {pool: system}
tolerations: [{key: system, operator: Exists}]
argocd:
  install: true
  image: quay.io/argoproj/argocd:v3.4.3
  registry: mirror.example.com:5000/cache
  imagePullSecrets: [pull, pull-argocd]
  cm:
    - {name: installationID, value: "007"}
    - {name: sourceHydrator.commitMessageTemplate, value: "{{ .kept }}\n---\n\n"}
  params:
    - {name: controller.diff.server.side, value: "true"}
    - {name: controller.newer, value: "1", variable: ARGOCD_NEWER}
  env: [{name: ARGOCD_EXEC_TIMEOUT, value: 3m}]
  knownHosts: |
    git.example.com ssh-ed25519 AAAA
  tlsCerts: [{name: git.example.com, value: PEM}]
  controller:
    nodeSelector: {pool: large}
    resources: {requests: {cpu: 1, memory: 1Gi}, limits: {memory: 4Gi}}
  repoServer:
    image: example.com/argocd-with-sops:v3.4.3
    podLabels: {iam.example.com/use: "true"}
    podAnnotations: {mesh.example.com/inject: "false"}
    automountServiceAccountToken: true
    envFrom: [{secretRef: {name: vault}}]
    env: [{name: ARGOCD_EXEC_TIMEOUT, value: 5m}]
    serviceAccountAnnotations: {iam.example.com/role: charts}
    volumes: [{name: tools, emptyDir: {}}]
    volumeMounts: [{name: tools, mountPath: /tools}]
    initContainers:
      - name: tools
        image: tools
        securityContext: &restricted {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
        volumeMounts: [{name: tools, mountPath: /tools}]
    sidecars:
      - name: plugin
        image: plugin
        command: [/var/run/argocd/argocd-cmp-server]
        securityContext: *restricted
        volumeMounts:
          - {name: var-files, mountPath: /var/run/argocd}
          - {name: plugins, mountPath: /home/argocd/cmp-server/plugins}
