#!/usr/bin/env bash
# Connects agents to a principal with identities from real SPIRE servers: by mTLS in one trust domain, and by JWT from a federated
# one. Checks rotation, a restart of SPIRE, refusals and removal. It has fixed ports; `make spire` gives it a network namespace.
#
#   hack/kube.sh up --clusters 2 --crds manifests/crds -- hack/spire.sh target/debug
set -euo pipefail
program=$(cd "${1:?usage: hack/spire.sh DIRECTORY-OF-TIPHYS}" && pwd)/tiphys
scratch=$(mktemp -d)
declare -A running
end() {
  local code=$?
  kill "${running[@]}" 2>/dev/null || true
  wait
  [ $code -eq 0 ] || tail -n 15 "$scratch"/*.log >&2
  rm -rf "$scratch"
}
trap end EXIT
cd "$scratch"

start() { # NAME COMMAND...
  "${@:2}" >"$1.log" 2>&1 &
  running[$1]=$!
}
stop() { # NAME
  kill "${running[$1]}"
  wait "${running[$1]}" || true
  unset "running[$1]"
}
await() { # COMMAND...
  local deadline=$((SECONDS + 90))
  until "$@" >/dev/null 2>&1; do
    [ $SECONDS -lt $deadline ] || { echo "spire.sh: still failing: $*" >&2 && exit 1; }
    sleep 0.5
  done
}
server() { spire-server "${@:2}" -socketPath "$scratch/$1/server.sock"; } # DOMAIN ARGUMENT...

trust_domain() { # DOMAIN PORT
  mkdir "$1"
  cat >"$1/spire.conf" <<END
server {
  bind_address = "127.0.0.1"
  bind_port = $2
  socket_path = "$scratch/$1/server.sock"
  trust_domain = "$1"
  data_dir = "$1/server"
}
plugins {
  DataStore "sql" { plugin_data { database_type = "sqlite3", connection_string = "$1/data.sqlite3" } }
  KeyManager "memory" { plugin_data {} }
  NodeAttestor "join_token" { plugin_data {} }
}
END
  cat >"$1/agent.conf" <<END
agent {
  server_address = "127.0.0.1"
  server_port = $2
  socket_path = "$scratch/$1/api.sock"
  trust_domain = "$1"
  data_dir = "$1/agent"
  insecure_bootstrap = true
}
plugins {
  KeyManager "disk" { plugin_data { directory = "$1/agent" } }
  NodeAttestor "join_token" { plugin_data {} }
  WorkloadAttestor "unix" { plugin_data { discover_workload_path = true, workload_size_limit = -1 } }
}
END
  start "$1-server" spire-server run -config "$1/spire.conf"
  await server "$1" healthcheck
  start "$1-agent" spire-agent run -config "$1/agent.conf" \
    -joinToken "$(server "$1" token generate -spiffeID "spiffe://$1/node" | sed -n 's/^Token: //p')"
}

# SPIRE tells workloads apart by the path of their binary.
workload() { # DOMAIN NAME OTHER-DOMAIN
  cp "$program" "$1/$2"
  server "$1" entry create -parentID "spiffe://$1/node" -spiffeID "spiffe://$1/$2" -selector "unix:path:$scratch/$1/$2" \
    -federatesWith "spiffe://$3" -x509SVIDTTL 30 >/dev/null
}

common=(--namespace argocd --metrics-port 0 --healthz-port 0)
principal() { # METHOD OPTION...
  start principal hub.test/principal principal --kubecontext cluster-0 --listen-host 127.0.0.1 --allowed-namespaces '*' "${common[@]}" \
    --redis-server-address none --spire-agent-socket "unix://$scratch/hub.test/api.sock" --spire-auth-method "$@" \
    --enable-self-cluster-registration --self-registration-client-cert-secret argocd-agent-shared-client-tls
}
agent() { # DOMAIN METHOD OPTION...
  start agent "$1/edge-1" agent --kubecontext cluster-1 --agent-mode managed --server-address 127.0.0.1 --server-port 8443 "${common[@]}" \
    --redis-addr none --controller-timeout 0 --spire-agent-socket "unix://$scratch/$1/api.sock" --spire-auth-method "${@:2}"
}
arrives() { # NAME
  kubectl --context cluster-0 create -f - <<END
apiVersion: argoproj.io/v1alpha1
kind: Application
metadata: {name: $1, namespace: edge-1}
spec: {project: default, destination: {name: edge-1, namespace: shop}, source: {repoURL: "https://git.example.com/shop.git", path: .}}
END
  await kubectl --context cluster-1 -n argocd get application "$1"
}

trust_domain hub.test 8081
trust_domain edge.test 8082
server hub.test bundle show -format spiffe | server edge.test bundle set -format spiffe -id spiffe://hub.test
server edge.test bundle show -format spiffe | server hub.test bundle set -format spiffe -id spiffe://edge.test
workload hub.test principal edge.test
workload hub.test edge-1 edge.test
workload edge.test edge-1 hub.test
for command in 'pki init' 'pki issue resource-proxy --dns localhost' 'pki issue shared-client' 'jwt create-key'; do
  # shellcheck disable=SC2086
  "$program" $command --kubecontext cluster-0
done
kubectl --context cluster-0 create namespace edge-1
pinned=(--spire-principal-id spiffe://hub.test/principal)

principal mtls
agent hub.test mtls "${pinned[@]}"
arrives by-mtls
kubectl --context cluster-0 -n argocd get secret cluster-edge-1

stop hub.test-agent
arrives without-spire
start hub.test-agent spire-agent run -config hub.test/agent.conf
# The first SVIDs expire, and only new ones allow a handshake.
sleep 45
stop agent
agent hub.test mtls "${pinned[@]}"
arrives after-rotation

stop agent
agent hub.test mtls --spire-principal-id spiffe://hub.test/another
await grep 'SPIFFE ID is spiffe://hub.test/principal' agent.log
stop agent
agent edge.test mtls
await grep 'incoming connection failed.*UnknownIssuer' principal.log

stop agent
stop principal
principal jwt
agent edge.test jwt "${pinned[@]}"
arrives by-jwt
stop principal
principal jwt --auth 'spiffe-jwt:^spiffe://hub\.test/(.+)'
await grep 'spiffe://edge.test/edge-1 does not match' agent.log

# SPIRE goes on issuing identities to a deleted agent.
stop principal
principal jwt
arrives before-deletion
"$program" agent delete edge-1 --kubecontext cluster-0 --yes --force
await grep 'agent edge-1 is refused: it was deleted' agent.log
for method in jwt mtls; do
  stop agent
  stop principal
  principal "$method"
  agent hub.test "$method" "${pinned[@]}"
  await grep 'agent edge-1 is refused: it was deleted' agent.log
done
[ -z "$(kubectl --context cluster-0 -n argocd get secret cluster-edge-1 --ignore-not-found)" ]
echo "spire.sh: ok"
