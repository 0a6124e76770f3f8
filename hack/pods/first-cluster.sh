# shellcheck shell=bash disable=SC2154  # hack/pods.sh sets the variables.
# Part of hack/pods.sh: the first cluster, and then the life of its installation until `helm uninstall`.

principal() { helm upgrade tiphys-principal manifests/helm/tiphys-principal --kube-context cluster-0 -n argocd --reuse-values --timeout 2m "$@" >/dev/null; }
agent() { helm upgrade tiphys-agent manifests/helm/tiphys-agent --kube-context cluster-1 -n argocd --reuse-values --timeout 2m "$@" >/dev/null; }
remote() { tiphys run --agent edge-1 "$@"; }

ca() { hub get secret argocd-agent-ca --output 'jsonpath={.data.tls\.crt}'; }
source hack/pods/their-argocd.sh

step "an Argo CD from a Helm chart, with an Application of its own"
make_argocd_chart
release_argocd '{}'
log_in
eventually argocd app create existing --repo "$repository" --path guestbook --dest-name in-cluster --dest-namespace default \
  --sync-policy automated

follow first-cluster '1\.'
first_ca=$(ca)
setting=$(grep '^server: ' docs/src/first-cluster.md)
tiphys validate principal | grep -F "$setting"
release_argocd "$setting"
if [[ $ARGOCD_VERSION == 3.[23].* ]]; then
  step "argo-cd-setup: stop a controller that cannot skip the agents' clusters"
  # The later checks need this tree in Redis, and only the controller writes it.
  eventually has_tree_and_logs existing
  hub scale statefulset argocd-application-controller --replicas 0
fi
follow first-cluster '[34]\.'
step "the guide takes $commands commands, and both Applications have their trees and logs"
[ "$commands" -eq 3 ]
eventually says 'Synced +Healthy' tiphys apps guestbook
eventually is_deployed first guestbook
[ -n "$(edge get secret argocd-secret --output 'jsonpath={.data.server\.secretkey}')" ]
for application in guestbook existing; do eventually has_tree_and_logs $application; done
eventually says '^0 errors, 0 warnings' tiphys validate agent

step "the UI opens every node but the Secret, and deletes none"
deploy_database
eventually says '^200 ClusterRole 200 CustomResourceDefinition 200 Database 200 Pod 200 Role 403 Secret$' open_nodes database
says '^(403 [A-Za-z]+ ?){6}$' open_nodes database DELETE

step "validate names a wrong address of Redis on each side, and its remedies work"
# Otherwise each `helm upgrade --wait` would take a minute.
agent --set updateStrategy.minReadySeconds=0,params.agent.redis.address=mistyped:6379,resourceProxy.role=view
paste_remedy redis-unreachable
principal --set params.principal.redis.server.address=mistyped:6379
paste_remedy redis-unreachable
if [ -n "${KUBE_ROUTER:-}" ]; then
  step "validate names a NetworkPolicy that shuts the principal out of Redis"
  principal --set networkPolicy.argocdRedis=false
  paste_remedy redis-unreachable
  step "validate names a NetworkPolicy that shuts the principal out of the repo-server"
  principal --set networkPolicy.argocdRepoServer=false,params.principal.compare-rollout-manifests=true
  paste_remedy repo-server-unreachable
fi
tiphys validate agent --bundle "$scratch/bundle.tar.gz"
says 'agent starts' tar --extract --to-stdout --file "$scratch/bundle.tar.gz"

step "the role view opens the pod of a custom resource"
eventually says '^200 Pod( 403 [A-Za-z]+){5}$' open_nodes database

step "upgrade: remote commands and a catalog, as restricted pods"
for side in hub edge; do $side label namespace argocd pod-security.kubernetes.io/enforce=restricted; done
(marked high-availability 1 cluster-0 >/dev/null && principal --wait --set replicas=2,runs.enabled=true) &
marked catalog 1 cluster-1 >/dev/null
agent --wait --values - <<'YAML'
params: {agent.proxy-policy: all}
resourceProxy: {role: all}
runner:
  enabled: true
  image: localhost/tools:test
  sessions: true
  commands:
    sh: {argv: [sh, -c, "{args}"], args: {pattern: .+}}
    withdrawn: {argv: ["true"]}
    small: {session: {image: "localhost/tools:test", memory: 64Mi}}
    huge: {session: {image: "localhost/tools:test", memory: 900Gi}}
YAML
wait $!
# The NetworkPolicies admit pods with this label to the proxies.
for side in hub edge; do
  $side run client --image localhost/tools:test --labels app.kubernetes.io/part-of=argocd --override-type strategic --overrides '{"spec": {
    "securityContext": {"runAsNonRoot": true, "seccompProfile": {"type": "RuntimeDefault"}},
    "containers": [{"name": "client", "securityContext": {"allowPrivilegeEscalation": false, "capabilities": {"drop": ["ALL"]}}}]}}'
  $side wait pod/client --for condition=Ready --timeout 60s
done

step "kubectl through the resource proxy"
# A principal from before the upgrade breaks its streams when it ends.
none_is_ending() { hub get pods --output json | jq -e 'all(.items[]; .metadata.deletionTimestamp == null)'; }
eventually none_is_ending
eventually says '1 of 1 agent connected' tiphys status
says '^through$' marked kubectl 1 cluster-0 'for _ in {1..60}; do kubectl --context edge-1 get --raw /version && break; sleep 1; done
  kubectl --context edge-1 -n guestbook exec -i deployment/guestbook -- cat <<<through'

step "the manual's commands for logs, log levels, the API and repositories"
# A pod from before the upgrade can vanish while its log is read.
eventually marked runbooks 1 cluster-0
grep -m1 'agent connected' "$scratch/said"
marked diagnostics 1 cluster-0 | grep 'debug$'
hub create serviceaccount ops
hub create clusterrolebinding ops --clusterrole cluster-admin --serviceaccount argocd:ops
marked api 1 cluster-0
says 'ends the pause.*Maintenance' tiphys fleet resume
hub create secret generic repo-shop
marked private-repositories 1 cluster-0
says '^c2hvcA==$' hub get secret repo-shop --output 'jsonpath={.data.project}'

step "the catalog needs its token, and answers by DNS"
register() { # TOKEN
  printf 'PUT /v1/agent/service/register?token=%s HTTP/1.0\r\nContent-Length: 13\r\n\r\n{"Name":"db"}' "$1" |
    edge exec -i client -- sh -c '{ cat; sleep 1; } | nc tiphys-catalog 8500'
}
says ' 403 ' register ''
says ' 200 ' register "$(edge --namespace tiphys-catalog get secret token --output 'jsonpath={.data.token}' | base64 --decode)"
eventually says "$(edge get pod client --output 'jsonpath={.status.podIP}')" edge exec client -- nslookup -type=a db.service.consul. tiphys-catalog

step "remote commands and sessions, with a kubeconfig that has no token"
eventually says '^999$' remote sh -- 'id -u'
tiphys session create small --name small --agent edge-1
says '^inside$' tiphys session exec small --agent edge-1 -- echo inside
says 'Insufficient memory' timeout 6 tiphys session create huge --name huge --agent edge-1
says 'huge.*Insufficient memory' tiphys session list --agent edge-1
tiphys session destroy huge --agent edge-1
says 'memory_limit_bytes +268435456' tiphys system info --agent edge-1

step "an upgrade adds and withdraws commands without a restart"
runner=$(edge --namespace argocd-runner get pods --selector app.kubernetes.io/component=runner --output name)
helm get values tiphys-agent --kube-context cluster-1 -n argocd --output json |
  jq '.runner.commands |= (del(.withdrawn) | .added = {argv: ["true"]})' >"$scratch/values.json"
agent --wait --reset-values --reuse-values=false --values "$scratch/values.json"
remote added
says 'has no command withdrawn' remote withdrawn

step "a command gets TERM when the runner's pod is replaced, and its outcome arrives"
remote sh -- 'trap "echo ended well; exit" TERM; echo begun; sleep 600 & wait' >"$scratch/run" 2>&1 &
eventually grep begun "$scratch/run"
edge --namespace argocd-runner delete "$runner"
wait $! || true
says 'ended well' cat "$scratch/run"
says 'the runner stops' cat "$scratch/run"

step "a command above the memory limit says so"
eventually remote added
says 'memory limit of 256 MiB' remote sh -- 'head -c 600m /dev/zero | tail'

step "rolling updates refuse no connection"
roll() { # SIDE DEPLOYMENT ADDRESS...
  local side=$1 deployment=$2 pod
  # shellcheck disable=SC2016
  $side exec client -- sh -c 'until [ -e /tmp/stop ]; do
    for address; do nc -w 5 ${address%:*} ${address#*:} -e true && echo ok; done; sleep 0.02; done' sh "${@:3}" >"$scratch/$side" 2>&1 &
  for _ in 1 2 3 4; do
    $side rollout restart deployment "$deployment" >/dev/null
    $side rollout status deployment "$deployment" --timeout 3m >/dev/null
  done
  # Each old pod serves its connections until it ends.
  for pod in $($side get pods --output json | jq -r '.items[].metadata | select(.deletionTimestamp).name'); do
    $side wait pods --for delete --timeout 60s --field-selector "metadata.name=$pod" >/dev/null
  done
  $side exec client -- touch /tmp/stop
  wait $!
  awk -v name="$deployment" '$0 == "ok" { ok++; next } { failed++; print }
    END { print name ": " ok + 0 " connections, " failed + 0 " failed"; exit !ok || failed }' "$scratch/$side"
}
roll edge tiphys-catalog tiphys-catalog:8500 &
catalog=$!
roll hub argocd-agent-principal argocd-agent-{principal:443,resource-proxy:9090,redis-proxy:6379}
wait $catalog

step "the example's jobs pause and resume, and an upgrade during the pause succeeds"
sed "s|image: tiphys|image: $(hub get deployment argocd-agent-principal --output 'jsonpath={..image}')|" docs/examples/fleet/nightly.yaml |
  hub apply --filename -
job() { hub create job "$1" --from "cronjob/nightly-$1" && hub wait "job/$1" --for condition=Complete --timeout 2m && hub logs "job/$1"; }
eventually says '1 of 1 agent connected' tiphys status
says '1 paused' job pause
agent --wait --set 'params.agent\.log\.level=debug'
says 'ends the pause' job resume

follow without-git '[0-9]'
step "without Git access: a new commit arrives, and the cluster heals after a restart without its principal"
commit second
hub patch application guestbook --type merge --patch '{"spec": {"syncPolicy": {"automated": {"selfHeal": true}}},
  "metadata": {"annotations": {"argocd.argoproj.io/refresh": "normal"}}}'
eventually is_deployed second guestbook
hub scale deployment argocd-agent-principal --replicas 0
hub wait pods --selector app.kubernetes.io/component=principal --for delete --timeout 2m
for name in agent-agent application-controller redis; do
  edge delete pods --selector "app.kubernetes.io/name=argocd-$name" --grace-period 1
done
edge --namespace guestbook patch configmap guestbook --patch '{"data": {"message": "by hand"}}'
eventually is_deployed second guestbook
eventually marked runbooks 2 cluster-0
hub scale deployment argocd-agent-principal --replicas 2

step "the agent joins again"
certificate() { edge get secret argocd-agent-client-tls --output 'jsonpath={.data.tls\.crt}'; }
before=$(certificate)
eventually says '1 of 1 agent connected' tiphys status
marked certificates 1 cluster-0 >/dev/null
edge rollout status deployment argocd-agent-agent --timeout 2m
[ "$(certificate)" != "$before" ]

step "one principal again"
principal --wait --set replicas=1
is_alone() { tiphys principals --output json | jq -e 'map(select(.state == "running").address) == [""]'; }
eventually is_alone

step "commands say why the principal's pod does not run"
principal --no-hooks --set image.tag=mistyped,image.pullPolicy=Never
for command in 'validate principal' status 'run --agent edge-1 added'; do
  # shellcheck disable=SC2086
  eventually says 'pod argocd/argocd-agent-principal-.* does not run: ErrImageNeverPull' tiphys $command
done
principal --set image.tag= --set 'params.principal\.tls\.secret-name=mistyped'
for command in 'validate principal' status; do
  # shellcheck disable=SC2086
  eventually says 'kubectl -n argocd logs argocd-agent-principal-' tiphys $command
done

step "no upgrade has replaced the CA, and none replaces a lost one"
[ "$(ca)" = "$first_ca" ]
hub delete secret argocd-agent-{ca,principal-tls,resource-proxy-tls}
says 'tiphys-pki' principal
says 'a new CA would lock out' hub logs job/tiphys-pki
says NotFound ca

step "the manual's commands for a lost CA and for stopping Argo CD"
marked rotate-ca 1 cluster-0
says 'BEGIN CERTIFICATE' hub get secret argocd-agent-ca --output 'go-template={{index .data "ca.crt" | base64decode}}'
marked runbooks 3 cluster-0
[ "$(sort -u "$scratch/marked" | wc -l)" -eq "$(cat docs/src/*.md | grep -c '^<!-- pods -->$')" ]

step "uninstalling leaves the Application and its workload, and the control plane's Argo CD as it was"
release_argocd '{}'
helm uninstall tiphys-principal --kube-context cluster-0 -n argocd --wait
helm uninstall tiphys-agent --kube-context cluster-1 -n argocd --wait
for side in hub edge; do [ -z "$($side get deployments --all-namespaces --selector app.kubernetes.io/part-of=argocd-agent --output name)" ]; done
[ -z "$(edge get deployments,statefulsets --output name)" ]
edge get application guestbook
is_deployed second guestbook
eventually has_tree_and_logs existing
