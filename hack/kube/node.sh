# shellcheck shell=bash disable=SC2154  # kube.sh sets $images.
# Part of hack/kube.sh: the controllers of a cluster, and its node with containerd, kubelet, kube-proxy and CoreDNS.
#
# API servers and the command share a network namespace that has no way out. A bridge joins it to the namespaces of the nodes:
# node N is 10.99.0.1N, and its pods are in 10.244.N.0/24. No setting of the machine changes.
# NetworkPolicies are enforced only if KUBE_ROUTER names the binary of kube-router, which needs ipset.

check_machine() {
  [[ $(id -u) = 0 && -d /sys/fs/cgroup/memory ]] || {
    echo "kube.sh: its own nodes need root and cgroups v1; on other machines install kind, and set NODES=kind" >&2
    exit 1
  }
  "$hack/packages.sh" containerd:containerd runc:runc containernetworking-plugins iptables conntrack iproute2
}

# Directory and mount options of this process's cgroup in each hierarchy.
hierarchies() {
  local options path
  while IFS=: read -r _ options path; do
    [ -z "$options" ] || echo "/sys/fs/cgroup/${options#name=}${path%/} $options"
  done </proc/self/cgroup
}

remove_cgroups() {
  local directory group
  while read -r directory _; do
    for group in "$directory/${KUBE_STATE##*/}"-*; do [ ! -d "$group" ] || await find "$group" -depth -type d -delete; done
  done < <(hierarchies)
}

create_network() {
  unset {http,https,all}_proxy {HTTP,HTTPS,ALL}_PROXY
  gateway=10.99.0.1
  ip link set lo up
  ip link add nodes up type bridge
  ip address add $gateway/24 dev nodes
}

start_node() { # NUMBER
  local common=(--kubeconfig kubeconfig --leader-elect=false --secure-port 0)
  serve kube-controller-manager "${common[@]}" --root-ca-file ca.crt --service-account-private-key-file accounts.key \
    --flex-volume-plugin-dir volumes
  serve kube-scheduler "${common[@]}"
  sed "s/127.0.0.1/$gateway/" kubeconfig >node.kubeconfig
  write_node_config "$1"
  hierarchies >hierarchies
  (
    # A kubelet deletes the cgroups of pods that it does not know, so each node gets a subtree of its own.
    while read -r directory options; do
      group=$directory/${KUBE_STATE##*/}-$1
      mkdir "$group"
      [ "$options" != cpuset ] || for file in cpuset.{cpus,mems}; do cat "$directory/$file" >"$group/$file"; done
      echo $BASHPID >"$group/cgroup.procs"
    done <hierarchies
    exec unshare --net --mount --uts --cgroup bash -euc "$(declare -f await serve run_node); run_node $1 $gateway"
  ) >node.log 2>&1 </dev/null &
  await test -e unshared
  ip link add "node-$1" master nodes up type veth peer name eth0 netns $!
  ip route add "10.244.$1.0/24" via "10.99.0.1$1"
}

write_node_config() { # NUMBER
  mkdir cni lib log
  cat >cni/pods.conflist <<JSON
{"cniVersion": "1.0.0", "name": "pods", "plugins": [
  {"type": "ptp", "ipMasq": true, "ipam": {"type": "host-local", "subnet": "10.244.$1.0/24", "routes": [{"dst": "0.0.0.0/0"}]}},
  {"type": "portmap", "capabilities": {"portMappings": true}}]}
JSON
  cat >containerd.toml <<TOML
version = 2
disabled_plugins = ["io.containerd.internal.v1.opt"]
grpc.address = "$PWD/containerd.sock"
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "localhost/tools:test"
restrict_oom_score_adj = true
cni = {bin_dir = "/usr/lib/cni", conf_dir = "$PWD/cni"}
TOML
  cat >kubelet.yaml <<YAML
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
containerRuntimeEndpoint: unix://$PWD/containerd.sock
authentication: {x509: {clientCAFile: $PWD/ca.crt}}
clusterDNS: [10.99.0.1$1]
clusterDomain: cluster.local
resolvConf: ""
protectKernelDefaults: true
failSwapOn: false
failCgroupV1: false
oomScoreAdj: 0
makeIPTablesUtilChains: false
imageGCHighThresholdPercent: 100
evictionHard: {memory.available: 100Mi}
volumePluginDir: /run/volumes
YAML
  # An empty root zone: other names do not exist, and no query leaves the node.
  echo '. 5 IN SOA dns. admin. 1 5 5 5 5' >zone
  printf '%s\n' 'cluster.local {' 'kubernetes {' "kubeconfig node.kubeconfig cluster-$1" '}' '}' '. {' 'file zone' '}' >Corefile
}

run_node() { # NUMBER GATEWAY
  local address=10.99.0.1$1 options setting
  hostname "node-$1"
  touch unshared
  await ip link set eth0 up
  ip link set lo up
  ip address add "$address/24" dev eth0
  ip route add default via "$2"
  echo 1 >/proc/sys/net/ipv4/ip_forward
  # Git's daemon has a backlog of five. Beyond it, SYN cookies get clients reset, who would otherwise try again.
  echo 0 >/proc/sys/net/ipv4/tcp_syncookies
  mount -t sysfs sysfs /sys
  mount -t tmpfs tmpfs /sys/fs/cgroup
  while read -r _ options; do
    mount --mkdir -t cgroup -o "${options/#name=/none,name=}" cgroup "/sys/fs/cgroup/${options#name=}"
  done <hierarchies
  mount --bind lib /var/lib
  mount --bind log /var/log
  mount -t tmpfs tmpfs /run
  mount --make-rshared /
  # The kubelet wants these settings for the whole machine. It gets to read them from files instead.
  for setting in vm/{overcommit_memory=1,panic_on_oom=0} kernel/{panic=10,panic_on_oops=1,keys/root_max{keys=1000000,bytes=25000000}}; do
    echo "${setting#*=}" >"/run/${setting//\//-}"
    mount --bind "/run/${setting//\//-}" "/proc/sys/${setting%=*}"
  done
  serve containerd --config containerd.toml
  await test -S containerd.sock
  serve kubelet --kubeconfig node.kubeconfig --config kubelet.yaml --node-ip "$address"
  serve kube-proxy --kubeconfig node.kubeconfig --cluster-cidr "10.244.$1.0/24" --conntrack-max-per-core 0 --oom-score-adj 0
  serve coredns -conf Corefile
  if [ -n "${KUBE_ROUTER:-}" ]; then
    await kubectl get node "node-$1" --kubeconfig node.kubeconfig
    PATH=${KUBE_ROUTER%/*}:$PATH serve kube-router --kubeconfig node.kubeconfig --service-cluster-ip-range "10.96.$1.0/24" \
      --run-firewall --run-router=false --run-service-proxy=false
  fi
  wait
}

await_node() { # NUMBER
  local archive
  await test -S containerd.sock
  for archive in "$images"/*.tar; do ctr --address containerd.sock --namespace k8s.io images import "$archive" >/dev/null; done
  await kubectl wait "node/node-$1" --for condition=Ready --timeout 60s
  await kubectl get serviceaccount default
}
