#!/usr/bin/env bash
# Installs the peers and linters of the tests from conda-forge into ~/.cache/tiphys, and puts them first in PATH.
#
#   source hack/tools.sh          in the other scripts
#   hack/tools.sh helm version    runs one command
#
# Needs micromamba. Every version is pinned, so no release of a peer changes the result of a test. ARGOCD_VERSION selects another
# package of Argo CD, and ARGOCD names a binary of any version to use in its place.

tools=(
  kubernetes-{server,node,client}"=1.34.3" coredns=1.8.4 kubernetes-helm=4.2.0 kustomize=5.8.1 redis-server=8.8.0
  actionlint=1.7.12 cargo-deny=0.19.0 shellcheck=0.11.0 nodejs=26.10.0
)
export ARGOCD_VERSION=${ARGOCD_VERSION:-3.4.3}
export TIPHYS_CACHE=${TIPHYS_CACHE:-${XDG_CACHE_HOME:-$HOME/.cache}/tiphys}

put_first() { # DIRECTORY
  [[ :$PATH: == *":$1:"* ]] || export PATH=$1:$PATH
}

provide() { # PACKAGE...
  local prefix
  prefix=$TIPHYS_CACHE/tools-$(sha256sum <<<"$*" | cut -c1-12)
  if [ ! -e "$prefix/complete" ]; then
    if ! command -v micromamba >/dev/null; then
      echo "tools.sh: micromamba is missing; see https://mamba.readthedocs.io/en/latest/installation/micromamba-installation.html" >&2
      exit 1
    fi
    echo "tools.sh: installing $*" >&2
    mkdir -p "$TIPHYS_CACHE"
    (
      flock 9
      [ -e "$prefix/complete" ] || {
        rm -rf "$prefix" &&
          micromamba create --quiet --yes --prefix "$prefix" --override-channels --channel conda-forge "$@" >&2 &&
          touch "$prefix/complete"
      }
    ) 9>"$prefix.lock" || exit
  fi
  put_first "$prefix/bin"
}

use_argocd() { # BINARY
  local directory
  if [ ! -f "$1" ] || [ ! -x "$1" ]; then
    echo "tools.sh: ARGOCD has to be the path of Argo CD's binary, but is $1" >&2
    exit 1
  fi
  ARGOCD=$(realpath "$1")
  if ! ARGOCD_VERSION=$(ARGOCD_BINARY_NAME=argocd "$ARGOCD" version --client --short | grep -oP ' v\K\d+\.\d+\.\d+'); then
    echo "tools.sh: $ARGOCD prints no version of Argo CD; if you have built it yourself, use Argo CD's Makefile, which sets the version" >&2
    exit 1
  fi
  directory=$TIPHYS_CACHE/argocd-$(sha256sum <<<"$ARGOCD" | cut -c1-12)
  mkdir -p "$directory"
  [ -L "$directory/argocd" ] || ln --symbolic --force "$ARGOCD" "$directory/argocd"
  put_first "$directory"
}

provide "${tools[@]}"
if [ -n "${ARGOCD:-}" ]; then use_argocd "$ARGOCD"; else provide "argocd-cli=$ARGOCD_VERSION"; fi
put_first "$(realpath "$(dirname "${BASH_SOURCE[0]}")")/argocd-scripts"
[ "${BASH_SOURCE[0]}" != "$0" ] || exec "$@"
