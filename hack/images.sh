#!/usr/bin/env bash
# Writes the images for the nodes of hack/kube.sh as archives. Nothing is pulled.
#
#   hack/images.sh DIST DIRECTORY
#
#   localhost/tiphys:VERSION   from the Dockerfile, with the programs that hack/image.sh has put into DIST/amd64 or DIST/arm64
#   localhost/tools:test       busybox
#   localhost/argocd:test      Argo CD from its package, with Git; with NIGHTLY_IMAGES=1 also with Helm and Git over HTTP, and
#                              also named localhost/mirror/argocd, with the tags v$ARGOCD_VERSION and the next patch release
#   localhost/redis:test
#   localhost/crashing:test    Tiphys, killed 30 seconds after each start; only with NIGHTLY_IMAGES=1
set -euo pipefail
dist=$(realpath -e "${1:?usage: hack/images.sh DIST DIRECTORY}") out=$(mkdir -p "${2:?name a directory}" && realpath "$2")
cd "$(dirname "${BASH_SOURCE[0]}")/.."
source hack/tools.sh
hack/packages.sh podman runc:runc busybox-static git
export CONTAINERS_CONF=$PWD/hack/containers.conf

other_names=()
save() { # IMAGE
  local name=${1#*/}
  rm -f "$out/${name%:*}.tar"
  [ ${#other_names[@]} -eq 0 ] || podman tag "$1" "${other_names[@]}"
  podman save --quiet --output "$out/${name%:*}.tar" "$1" "${other_names[@]}"
  podman rmi "$1" "${other_names[@]}" >/dev/null
}

root=$(mktemp -d)
trap 'rm -rf "$root"' EXIT
chmod 755 "$root"

add() { # PROGRAM..., with their libraries
  cp --dereference --target-directory "$root/usr/local/bin" "$@"
  # Packages of conda find their own libraries in ../lib.
  { ldd "$@" 2>/dev/null || true; } | { grep -oP '\s\K/\S+' || true; } | sort -u | while read -r library; do
    case $library in
      "$TIPHYS_CACHE"/*) install -D --target-directory "$root/usr/local/lib" "$library" ;;
      *) install -D "$library" "$root$library" ;;
    esac
  done
}

pack() { # NAME INSTRUCTION...
  local changes=("${@:2}" 'ENV PATH=/usr/local/bin:/bin' 'USER 999')
  tar --create --numeric-owner --directory "$root" . | podman import --quiet "${changes[@]/#/--change=}" - "localhost/$1:test" >/dev/null
  save "localhost/$1:test"
}

image=localhost/tiphys:$(sed -n 's/^appVersion: //p' manifests/helm/tiphys-agent/Chart.yaml)
podman build --quiet --network none --file Dockerfile --build-arg SOURCE=prebuilt --build-arg "TARGETARCH=$(dpkg --print-architecture)" \
  --tag "$image" "$dist" >/dev/null
ENGINE=podman hack/image-check.sh "$image"
save "$image"

mkdir -p "$root"/{bin,etc,usr/local/bin}
install -d -m 1777 "$root/tmp"
echo 'test:x:999:0::/tmp:/bin/sh' >"$root/etc/passwd"
cp "$(command -v busybox)" "$root/bin"
busybox --list | grep -vx busybox | while read -r name; do ln -s busybox "$root/bin/$name"; done
pack tools 'WORKDIR /tmp' 'CMD ["sleep", "inf"]'

if [ -n "${NIGHTLY_IMAGES:-}" ]; then
  cp "$dist/$(dpkg --print-architecture)/usr/local/bin/tiphys" "$root/usr/local/bin"
  # The end of a container's first process kills the others.
  printf '%s\n' '#!/bin/sh' 'tiphys "$@" &' 'sleep 30' 'exit 1' >"$root/usr/local/bin/crashing"
  chmod 755 "$root/usr/local/bin/crashing"
  pack crashing 'ENTRYPOINT ["crashing"]'
  rm "$root"/usr/local/bin/{tiphys,crashing}
fi

add "$(command -v redis-server)"
pack redis 'ENTRYPOINT ["redis-server"]'

add "$(command -v argocd)" "$(command -v git)" "$(git --exec-path)/git-daemon" hack/argocd-scripts/*
if [ -n "${NIGHTLY_IMAGES:-}" ]; then
  add "$(command -v helm)" "$(git --exec-path)"/git-{remote-http,http-backend}
  other_names=("localhost/mirror/argocd:v"{"$ARGOCD_VERSION","${ARGOCD_VERSION%.*}.$((${ARGOCD_VERSION##*.} + 1))"})
fi
for name in server repo-server application-controller applicationset-controller notifications; do
  ln -s argocd "$root/usr/local/bin/argocd-$name"
done
# An Application that arrives before the repo-server is ready would otherwise wait three minutes for its next comparison.
pack argocd 'ENV GIT_EXEC_PATH=/usr/local/bin' 'ENV ARGOCD_'{GPG_ENABLED=false,RECONCILIATION_TIMEOUT=15s,RECONCILIATION_JITTER=0s}
