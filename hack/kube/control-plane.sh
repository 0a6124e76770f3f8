# shellcheck shell=bash disable=SC2154  # kube.sh sets $hack.
# Part of hack/kube.sh: the etcd and the kube-apiserver of a cluster. Functions run in the cluster's directory.

# Address at which nodes and pods reach the API servers. Empty without nodes.
gateway=''

# The packaged etcd is too old: with it, kube-apiserver refuses streaming lists.
provide_etcd() {
  local directory
  directory=$TIPHYS_CACHE/etcd-$(sha256sum <"$hack/etcd/go.mod" | cut -c1-12)
  (
    flock 9
    [ ! -x "$directory/etcd" ] || exit 0
    echo "kube.sh: building etcd, which takes a minute and happens once" >&2
    CGO_ENABLED=0 go build -C "$hack/etcd" -trimpath -o "$directory/etcd" go.etcd.io/etcd/server/v3
  ) 9>"$directory.lock"
  PATH=$directory:$PATH
}

await() { # COMMAND...
  local deadline=$((SECONDS + 180)) said
  until said=$("$@" 2>&1); do
    [ $SECONDS -lt $deadline ] || { echo "kube.sh: still failing after 3 minutes: $*: $said" >&2; exit 1; }
    sleep 0.2
  done
}

# Starts a server, which ends with this shell. `bench fleet` reads its process ID.
serve() {
  setpriv --pdeathsig KILL "$@" >"$1.log" 2>&1 </dev/null &
  echo $! >"$1.pid"
}

# Below the range from which the kernel assigns ports, so no client takes it before the server does.
free_port() {
  local port
  while port=$((10000 + SRANDOM % 10000)) && (: </dev/tcp/127.0.0.1/$port) 2>/dev/null; do :; done
  echo $port
}

start_api_server() { # NUMBER
  local port new=(-x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 7) own=(-CA ca.crt -CAkey ca.key -addext basicConstraints=CA:FALSE)
  port=$(free_port)
  # The charts' NetworkPolicies allow only the usual ports of API servers. With nodes, this network namespace is our own.
  local usual_ports=(6443 443)
  [[ -z $gateway || -z ${KUBE_ROUTER:-} ]] || port=${usual_ports[$1]:?KUBE_ROUTER works with at most two clusters}
  {
    openssl req "${new[@]}" -subj "/CN=cluster-$1" -keyout ca.key -out ca.crt
    openssl req "${new[@]}" "${own[@]}" -subj /O=system:masters/CN=admin -keyout admin.key -out admin.crt
    openssl req "${new[@]}" "${own[@]}" -subj /CN=kube-apiserver -keyout server.key -out server.crt \
      -addext "subjectAltName=DNS:localhost,DNS:kubernetes.default.svc,IP:127.0.0.1,IP:10.96.$1.1${gateway:+,IP:$gateway}"
    openssl genrsa -out accounts.key 2048
  } 2>openssl.log
  cat >kubeconfig <<YAML
current-context: cluster-$1
contexts: [{name: cluster-$1, context: {cluster: cluster-$1, user: cluster-$1, namespace: default}}]
clusters: [{name: cluster-$1, cluster: {server: "https://127.0.0.1:$port", certificate-authority: $PWD/ca.crt}}]
users: [{name: cluster-$1, user: {client-certificate: $PWD/admin.crt, client-key: $PWD/admin.key}}]
YAML
  # etcd wants a port even in the name of a socket. `bench fleet` can exceed the default quota of 2 GiB.
  serve etcd --data-dir etcd --unsafe-no-fsync --log-level warn --listen-client-urls unix://client:0 --advertise-client-urls unix://client:0 \
    --listen-peer-urls unix://peer:0 --initial-advertise-peer-urls unix://peer:0 --initial-cluster default=unix://peer:0 \
    --quota-backend-bytes $((8 << 30))
  # Without controllers, no namespace has the service account that the admission plugin demands of pods.
  local reach=(--bind-address 127.0.0.1 --advertise-address 127.0.0.1 --endpoint-reconciler-type none --disable-admission-plugins ServiceAccount)
  [ -z "$gateway" ] || reach=(--advertise-address "$gateway")
  await test -S client:0
  serve kube-apiserver "${reach[@]}" --secure-port "$port" --etcd-servers unix://client:0 --service-cluster-ip-range "10.96.$1.0/24" \
    --authorization-mode RBAC --anonymous-auth=false --allow-privileged \
    --tls-cert-file server.crt --tls-private-key-file server.key --client-ca-file ca.crt \
    --kubelet-client-certificate admin.crt --kubelet-client-key admin.key --kubelet-preferred-address-types InternalIP \
    --service-account-key-file accounts.key --service-account-signing-key-file accounts.key \
    --service-account-issuer https://kubernetes.default.svc.cluster.local
}

await_api_server() { await kubectl get --raw /readyz; }
