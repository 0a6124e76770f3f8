#!/usr/bin/env bash
# Tests the catalog with Consul's own clients, on a real Kubernetes API server and with the rights of the agent's chart:
#
#   hack/catalog.sh target/debug                       the folder with the program
#   hack/catalog.sh target/debug -test.run Restore     only one test of hack/catalog
#   hack/catalog.sh --prepare                          only builds the clients
#
# The tests, py-consul and Spring are cached outside the checkout under a hash of their sources. The first build takes some minutes.
set -euo pipefail

hack=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
[ "${1:?usage: hack/catalog.sh BINARY_FOLDER}" = --prepare ] || tiphys=$(realpath -e "$1/tiphys")
source "$hack/tools.sh"
"$hack/packages.sh" bind9-dnsutils nftables iproute2 haproxy default-jdk-headless:javac
export PATH=$PATH:/usr/sbin
cache=$TIPHYS_CACHE
cd "$hack/catalog"
binary=$cache/catalog-$(sha256sum go.mod go.sum ./*.go | sha256sum | cut -c1-16)
python=$cache/python-$(sha256sum requirements.txt | cut -c1-16)

# A second run waits here while the first one builds.
exec {lock}>"$cache/catalog.lock"
flock "$lock"
if [ ! -x "$binary" ]; then
  echo "catalog.sh: building the clients into $binary" >&2
  # Traefik's provider imports all of client-go. Without optimisation, that compiles faster.
  CGO_ENABLED=0 nice -n 5 go test -c -vet=off -trimpath -buildvcs=false -gcflags 'all=-N -l -dwarf=false' -ldflags '-s -w' -o "$binary.new"
  mv "$binary.new" "$binary"
fi
if ! "$python/bin/python" -c 'import consul' 2>/dev/null; then
  python3 -c 'import ensurepip' 2>/dev/null || "$hack/packages.sh" python3-venv
  python3 -m venv --clear "$python"
  "$python/bin/pip" install --quiet --requirement requirements.txt
fi
exec {lock}>&-
spring=$("$hack/maven.sh" spring/pom.xml)
[ "$1" != --prepare ] || exit 0

roles=$(helm template tiphys "$hack/../manifests/helm/tiphys-agent" --namespace argocd \
  --values "$hack/../manifests/helm/tiphys-agent/ci/catalog.yaml" --show-only templates/catalog-rbac.yaml)
# Consul's clients would take an address and a token from these.
unset "${!CONSUL_@}"
exec "$hack/kube.sh" up -- \
  "$binary" -test.v -test.parallel 3 -test.timeout 20m -tiphys "$tiphys" -python "$python/bin/python" -spring "$spring" \
  -roles "$roles" "${@:2}"
