#!/usr/bin/env bash
# Shows that a pod's address arrives at the catalog through a ClusterIP: address.sh TIPHYS PYTHON FOLDER
#
#   pod 10.1.0.2 ── node, with kube-proxy's DNAT for 10.96.0.10 ── catalog 10.2.0.2
#
# It runs as the first process of new namespaces, which are the catalog's. Its children end with it.
set -euo pipefail
tiphys=$1 python=$2 folder=$3
export KUBECONFIG=$folder/control-plane/kubeconfig
[ $$ -eq 1 ] || { echo "address.sh changes the network: run it with hack/catalog.sh" >&2 && exit 1; }

mount -t tmpfs none /run
ip link set lo up
ip netns add node
ip netns add pod
ip netns exec node sh -c 'echo 1 >/proc/sys/net/ipv4/ip_forward'
plug() { # NAME NETWORK [OPTIONS OF IP]
  ip "${@:3}" link add eth0 type veth peer name "to-$1" netns node
  ip "${@:3}" address add "$2.2/24" dev eth0
  ip "${@:3}" link set eth0 up
  ip -netns node address add "$2.1/24" dev "to-$1"
  ip -netns node link set "to-$1" up
  ip "${@:3}" route add default via "$2.1"
}
plug pod 10.1.0 -netns pod
plug catalog 10.2.0

service=10.96.0.10
ip netns exec node nft -f - <<END
table ip services {
  chain prerouting { type nat hook prerouting priority -100; ip daddr $service tcp dport 8500 dnat to 10.2.0.2:8500; }
}
END

again() { # COMMAND...
  until "$@" >"$folder/said" 2>&1; do
    [ $SECONDS -lt 120 ] || { cat "$folder/said" >&2 && exit 1; }
    sleep 0.2
  done
}
"$tiphys" principal --embedded "$folder/control-plane" --listen-host 127.0.0.1 >&2 &
again kubectl --cache-dir "$folder" create namespace tiphys-catalog
"$tiphys" catalog serve --kubeconfig "$KUBECONFIG" --datacenter edge-1 --http-address :8500 --anonymous --pod-address 10.2.0.2 >&2 &

# The check names localhost, and passes only if the catalog connects to the pod.
ip netns exec pod "$python" -m http.server --bind 10.1.0.2 --directory /run/netns 8080 >&2 &
call() { ip netns exec pod "$python" -c "import consul; client = consul.Consul(host='$service'); $1"; }
again call "assert client.agent.service.register('web', port=8080, check=consul.Check.tcp('localhost', 8080, '1s'))"
again call "found = client.health.service('web', passing=True)[1]; assert [it['Node']['Address'] for it in found] == ['10.1.0.2'], found"
echo "the pod 10.1.0.2 has registered at $service"
