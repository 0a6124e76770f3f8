#!/usr/bin/env bash
# Tries the providers of sessions with their real programs, through the API of a runner.
#
#   hack/providers.sh target/debug [process] [docker] [podman] [lxc] [qemu] [kubernetes]
#
# It runs as root, with curl, jq and a static busybox, from which it makes the images. Engines, images and the API server
# are its own, in a temporary folder, and have no network. On Debian, their programs are in docker.io, podman, lxc;
# qemu-system-x86, qemu-utils, qemu-guest-agent, linux-image-cloud-amd64, cpio. The provider kubernetes needs `make images`.
# GUEST_ROOT names a folder into which the packages of kernel and guest agent were unpacked, if they are not installed.
# ACCEL=kvm runs the virtual machine with KVM.
set -euo pipefail

programs=$(realpath "${1:?usage: hack/providers.sh FOLDER-WITH-TIPHYS [PROVIDER...]}")
shift
[ $# -gt 0 ] || set -- process docker podman lxc qemu kubernetes
script=$(realpath "${BASH_SOURCE[0]}")
guest=${GUEST_ROOT:-}

fail() {
  echo "providers: FAILED: $*" >&2
  exit 1
}
has() {
  for tool in "$@"; do
    command -v "$tool" >/dev/null || { missing=$tool && return 1; }
  done
}

# Each provider has a process of its own, which cleans up after it.
if [ -z "${ONE_PROVIDER:-}" ]; then
  [ "$(id -u)" = 0 ] || fail 'run it as root'
  has curl jq busybox || fail "$missing is missing"
  for provider in "$@"; do
    around=()
    case $provider in
      process) tools=() ;;
      docker) tools=(docker dockerd pgrep) ;;
      podman) tools=(podman runc) ;;
      lxc) tools=(lxc-start) ;;
      qemu) tools=(qemu-system-x86_64 qemu-img mke2fs cpio "$guest/usr/sbin/qemu-ga") ;;
      kubernetes) tools=() around=("$(dirname "$script")/kube.sh" up --nodes "$programs/../images" --) ;;
      *) fail "$provider is not a provider" ;;
    esac
    has "${tools[@]}" || fail "$missing is missing"
    echo "providers: $provider"
    work=$(mktemp -d)
    TMPDIR=$work ONE_PROVIDER=$work "${around[@]}" "$script" "$programs" "$provider" || fail "$provider; see $work"
    rm -r "$work"
  done
  exit
fi

provider=$1 work=$ONE_PROVIDER runner='' engine=''
chmod 755 "$work"
cd "$work"
mkdir commands

api() { curl -sS --max-time 100 --unix-socket "$work/socket" -X "$1" "http://runner$2" ${3:+--json "$3"}; }
field() { api "$2" "$3" "${4:-}" | jq -r "$1"; }
expect() { # NAME EXPECTED ACTUAL
  # shellcheck disable=SC2053 # a pattern
  [[ $3 == $2 ]] || fail "$1: expected $2, got $3"
  echo "  ok  $1"
}
eventually() { # NAME EXPECTED COMMAND...
  for _ in $(seq 240); do
    # shellcheck disable=SC2053
    [[ $("${@:3}" 2>/dev/null) == $2 ]] && break
    sleep 0.5
  done
  expect "$1" "$2" "$("${@:3}")"
}
state() { field '.state + " " + .message' GET "/sessions/$1"; }
create() { api POST /sessions "{\"name\": \"$1\", \"command\": \"${2:-$1}\"}" >/dev/null; }

start_runner() {
  "$programs/tiphys" runner --commands commands --data "$work/data" --listen "unix:$work/socket" \
    --providers "$provider" >>runner.log 2>&1 &
  runner=$!
  eventually 'the runner answers' '\[*' api GET /sessions
}
kill_runner() {
  kill -9 "$runner"
  wait "$runner" 2>/dev/null || true
}
start_engine() {
  dockerd --config-file daemon.json >>dockerd.log 2>&1 &
  engine=$!
  eventually 'dockerd answers' '[0-9]*' docker version --format '{{.Server.Version}}'
}
stop_engine() {
  kill "$engine" || true
  wait "$engine" || true
  engine=''
}
clean() {
  if [ -n "$runner" ]; then
    for name in $(field '.[].name' GET /sessions); do
      api DELETE "/sessions/$name" >/dev/null || true
    done
    kill_runner
  fi
  [ -z "$engine" ] || stop_engine
  # Engines leave mounts of their own folders.
  grep -oE " $work/[^ ]+" /proc/self/mounts | sort -r | xargs -r umount || true
}
trap clean EXIT

run() { # ID MORE-OF-THE-ORDER PROGRAM...; prints the final outcome
  local order folder
  order=$(printf '%s\n' "${@:3}" | jq -Rsc "{command: \"dev\", session: \"dev\", args: split(\"\n\")[:-1]} + {$2}")
  folder=$(field .folder POST /check "$order")
  api PUT "/runs/$1" "{\"order\": $order, \"folder\": \"$folder\", \"intent\": \"start\"}" | jq -sc 'last'
}
output() { api GET "/runs/$1/output?stream=${2:-stdout}"; }
inside() { # SCRIPT; prints its output and exit code
  local id=r$RANDOM$RANDOM code
  code=$(run $id '' sh -c "$1" | jq -r '.exit_code // .message')
  echo "$(output $id)$(output $id stderr)/$code"
}
# Processes that ignore TERM: one leaves its parent, and one drops its environment.
sleeper=$((100000 + RANDOM))
stubborn="trap '' TERM; (setsid sleep $sleeper &); env -i sleep $sleeper & echo started; wait"
sleepers() { inside "cat /proc/[0-9]*/cmdline 2>/dev/null | tr '\\0' _ | grep -o 'sleep_${sleeper}[_]' | wc -l"; }

mkdir -p root/{bin,sbin,etc,proc,sys,dev,tmp,run,var/run}
chmod 1777 root/tmp
cp "$(command -v busybox)" root/bin/
for applet in $(busybox --list); do [ -e "root/bin/$applet" ] || ln -s busybox "root/bin/$applet"; done
ln -s ../bin/busybox root/sbin/init
echo 'root:x:0:0::/:/bin/sh' >root/etc/passwd
echo '::sysinit:/bin/ip link set lo up' >root/etc/inittab

limits='memory: 64Mi, cpu: 0.5,'
case $provider in
  process) session='' limits='' ;;
  docker)
    export DOCKER_HOST=unix://$work/docker.sock DOCKER_CONFIG=$work/docker-config
    jq -n --arg d "$work" '{bridge: "none", iptables: false, ip6tables: false, "ip-forward": false, "ip-masq": false,
      "data-root": "\($d)/docker", "exec-root": "\($d)/exec", pidfile: "\($d)/pid", hosts: [env.DOCKER_HOST]}' >daemon.json
    start_engine
    ;;&
  podman)
    export CONTAINERS_CONF=$work/containers.conf CONTAINERS_STORAGE_CONF=$work/storage.conf
    printf '%s\n' '[containers]' 'default_ulimits = ["nofile=1024:1024", "nproc=4096:4096"]' '[engine]' \
      'cgroup_manager = "cgroupfs"' 'runtime = "runc"' 'events_logger = "none"' "tmp_dir = \"$work/libpod\"" >containers.conf
    printf '%s\n' '[storage]' 'driver = "vfs"' "graphroot = \"$work/graph\"" "runroot = \"$work/run\"" >storage.conf
    ;;&
  docker | podman)
    tar -C root -c . | $provider import - localhost/base:1 >/dev/null 2>&1
    session='image: "localhost/base:1", options: [--network=none],'
    ;;
  lxc) session="image: $work/root, options: [lxc.signal.halt = SIGUSR2]," ;;
  qemu)
    kernel=$(find "$guest/boot" -name 'vmlinuz-*' | sort | tail -1)
    [ -n "$kernel" ] || fail "$guest/boot has no kernel"
    cp -a root initrd
    modules='virtio_ring virtio virtio_pci_legacy_dev virtio_pci_modern_dev virtio_pci virtio_blk virtio_console'
    for module in $modules; do find "$guest/lib/modules/${kernel##*vmlinuz-}" -name "$module.ko" -exec cp {} initrd \;; done
    printf '%s\n' '#!/bin/sh' "for module in $modules; do insmod /\$module.ko; done" 'mkdir /disk' \
      'mount -t devtmpfs dev /dev' 'mount -t ext4 /dev/vda /disk' 'exec switch_root /disk /sbin/init' >initrd/init
    chmod +x initrd/init
    (cd initrd && find . | cpio --quiet -o -H newc) >initrd.cpio
    cp "$guest/usr/sbin/qemu-ga" root/bin/
    ldd root/bin/qemu-ga | grep -oE '/[^ ]+' | xargs cp -L --parents -t root
    printf '%s\n' '#!/bin/sh' poweroff >root/sbin/shutdown
    chmod +x root/sbin/shutdown
    printf '%s\n' '::sysinit:/bin/mount -t proc proc /proc' '::sysinit:/bin/mount -t devtmpfs dev /dev' \
      '::respawn:/bin/qemu-ga --path /dev/vport?p1' '::shutdown:/bin/mount -o remount,ro /' >>root/etc/inittab
    mke2fs -q -t ext4 -d root disk.raw 64M >/dev/null
    session="image: $work/disk.raw, options: [-accel, ${ACCEL:-tcg}, -kernel, $kernel, -initrd, $work/initrd.cpio,
      -append, 'console=ttyS0 quiet', -serial, 'file:$work/console.log'],"
    limits='memory: 160Mi, cpu: 1, disk: 128Mi,'
    ;;
  kubernetes)
    # The runner gets an account with the rights that the manual names.
    admin=(kubectl --kubeconfig "$KUBECONFIG" --namespace sessions)
    {
      "${admin[@]}" create namespace sessions
      "${admin[@]}" label namespace sessions pod-security.kubernetes.io/enforce=restricted
      "${admin[@]}" create serviceaccount runner
      "${admin[@]}" wait --for create serviceaccount/default
      "${admin[@]}" create role pods --verb create,get,list,delete --resource pods
      "${admin[@]}" create role exec --verb create,get --resource pods/exec
      for role in pods exec; do "${admin[@]}" create rolebinding $role --role $role --serviceaccount sessions:runner; done
    } >/dev/null
    "${admin[@]}" config view --raw --minify --flatten -o json | jq --arg token "$("${admin[@]}" create token runner)" \
      '.users[0].user = {$token} | .contexts[0].context.namespace = "sessions"' >kubeconfig
    export KUBECONFIG=$work/kubeconfig
    session='image: "localhost/tools:test", pod: {securityContext: {runAsNonRoot: true, runAsUser: 1000}, volumes: [{name: work, emptyDir: {}}]},
      container: {env: [{name: TEAM, value: shop}], volumeMounts: [{name: work, mountPath: /data}]},'
    ;;
esac

port=$((20000 + RANDOM % 10000))
describe() { # PORT
  echo "{terminal: true, session: {$session $limits services: {web: {port: $1,
    argv: [busybox, httpd, -f, -p, '127.0.0.1:$1', -h, /dev], check: [busybox, nc, 127.0.0.1, '$1']}}}}" >commands/dev.yaml
}
describe $port
echo "session: {$session $limits ttl: 3s}" >commands/short.yaml
start_runner

create dev
eventually 'create' 'running ' state dev
expect 'output and exit code' 'outerr/7' "$(inside 'printf out; printf err >&2; exit 7')"
run big '' seq 1 400000 >/dev/null
expect 'long output' "$(seq 1 400000 | sha256sum)" "$(output big | sha256sum)"
run fed 'stdin: true' cat >/dev/null &
seq 1 150000 >input
feed() { curl -sS --unix-socket "$work/socket" --data-binary "$1" "http://runner/runs/fed/input$2"; }
eventually 'input' "{\"bytes\":$(wc -c <input)}" feed @input ''
feed '' "?from=$(wc -c <input)&end" >/dev/null
wait $!
expect '... arrives whole' "$(sha256sum <input)" "$(output fed | sha256sum)"
expect 'a missing program' 127 "$(run missing '' /no/such/program | jq .exit_code)"
expect 'processes that are left behind' '*/123' "$(inside "sleep $sleeper >/dev/null 2>&1 &")"
expect '... are ended' 0/0 "$(sleepers)"

expect 'timeout' 124 "$(run late 'timeout_seconds: 4' sh -c "$stubborn" | jq .exit_code)"
expect '... keeps the output' started "$(output late)"
expect '... ends all processes' 0/0 "$(sleepers)"
run cancelled '' sh -c "$stubborn" >outcome &
eventually 'a command beside another' 2/0 sleepers
api DELETE /runs/cancelled >/dev/null
wait $!
expect 'cancellation' cancelled "$(jq -r .state outcome)"
expect '... ends all processes' 0/0 "$(sleepers)"

outcome=$(run terminal 'terminal: [91, 33]' sh -c 'sleep 1; stty size; exit 3')
case $provider in
  qemu) expect 'a terminal is refused' '*has no terminals*' "$outcome" ;;
  *) expect 'terminal' '*33 91*/3' "$(output terminal)/$(jq .exit_code <<<"$outcome")" ;;
esac

service() { field '"\(.state) \(.port)"' "$1" "/services/dev.web${2:-}"; }
eventually 'service' "healthy $port" service GET
expect 'service stop' "stopped $port" "$(service POST /stop)"
expect '... closes the port' '*/1' "$(inside "busybox nc 127.0.0.1 $port")"
describe $((port + 1))
service POST /update >/dev/null
eventually 'service update' "healthy $((port + 1))" service GET

case $provider in
  docker | podman | lxc)
    expect 'memory limit' '*/137' "$(inside 'dd if=/dev/zero of=/dev/null bs=140M count=1')"
    ;;&
  docker | podman)
    expect 'cpu limit' '50000*' "$(inside 'cat /sys/fs/cgroup/cpu.max /sys/fs/cgroup/cpu/cpu.cfs_quota_us 2>/dev/null')"
    echo "session: {$session disk: 16Mi}" >commands/disk.yaml
    create disk
    [[ $(state disk) == running* ]] || expect 'a disk limit that cannot be enforced' 'failed *' "$(state disk)"
    api DELETE /sessions/disk >/dev/null
    ;;
  qemu) expect 'limits' '*131072 vda*MemTotal: * 1????? kB/0' "$(inside 'cat /proc/partitions; head -1 /proc/meminfo')" ;;
  kubernetes)
    expect 'the pod' 'false 288000 64Mi 500m' "$("${admin[@]}" get pods -o json | jq -r '.items[0].spec |
      [.automountServiceAccountToken, .activeDeadlineSeconds, .containers[0].resources.limits["memory", "cpu"]] | join(" ")')"
    # shellcheck disable=SC2016
    expect 'its volume and variable' shop/0 "$(inside 'echo $TEAM >/data/team && cat /data/team')"
    ;;
esac

expect 'a file is written' /0 "$(inside 'echo kept >file')"
api POST /sessions/dev/stop >/dev/null
eventually 'stop' 'stopped ' state dev
expect '... refuses commands' '*is stopped*' "$(inside true)"
api POST /sessions/dev/start >/dev/null
eventually 'start' 'running ' state dev
expect '... has the files' 'kept/0' "$(inside 'cat file')"

kill_runner
start_runner
expect 'restart of the runner' 'kept/0' "$(inside 'cat file')"
eventually '... keeps the service' "healthy $((port + 1))" service GET

case $provider in
  docker)
    run orphan 'timeout_seconds: 10' sh -c "$stubborn" >outcome &
    eventually 'a command' 2/0 sleepers
    kill -9 "$(pgrep -f "exec-in-session .*$work/")"
    wait $!
    expect '... whose client is killed' 137/2/0 "$(jq .exit_code outcome)/$(sleepers)"
    eventually '... ends from inside' 0/0 sleepers

    run lost '' sh -c 'echo started; sleep 100' >outcome &
    waiting=$!
    eventually 'a command' started output lost
    kill -9 "$engine" "$(cat exec/containerd/containerd.pid)"
    rm exec/containerd/containerd.pid
    wait "$engine" "$waiting" 2>/dev/null || true
    expect '... whose engine is killed' 125 "$(jq .exit_code outcome)"
    expect 'health' 'degraded' "$(field .status GET /system/health)"
    expect '... changes no session' 'running ' "$(state dev)"
    start_engine
    eventually 'a container that has stopped' 'stopped *' state dev
    api POST /sessions/dev/start >/dev/null
    ;;&
  docker | podman)
    $provider create --name stranger --label tiphys.io/runner=other localhost/base:1 true >/dev/null
    ;;&
  docker | podman | kubernetes)
    kill_runner
    rm -r data
    start_runner
    eventually 'a lost folder' 'running *labels' state dev
    expect '... loses no file' 'kept/0' "$(inside 'cat file')"
    ;;
  lxc | qemu)
    kill_runner
    rm data/sessions/*.json
    start_runner
    eventually 'a lost record' 'running *labels' state dev
    ;;
esac

create short
eventually 'ttl' 'gone *' state short
expect 'health' ok "$(field .status GET /system/health)"
expect 'destroy' gone "$(field .state DELETE /sessions/dev)"
expect '... leaves no file' '' "$(ls data/sessions)"
case $provider in
  docker | podman)
    expect '... and only the container of another runner' stranger "$($provider ps --all --format '{{.Names}}')"
    ;;
  lxc | qemu) expect '... and no process' '' "$(grep -lsa "TIPHYS_INSTANCE=.*$work" /proc/[0-9]*/environ || true)" ;;
  kubernetes)
    expect '... and no pod' '' "$("${admin[@]}" get pods -o name)"
    echo "session: {$session}" >commands/short.yaml
    create short
    "${admin[@]}" delete pods --all >/dev/null
    eventually 'a pod that was deleted' 'failed its pod is *' state short
    ;;
esac
