#!/usr/bin/env bash
# Creates the root folder of the image for this machine's architecture: the static programs, their links, and this
# machine's CA certificates (or those in SSL_CERT_FILE). Needs a C compiler for musl (Debian: musl-tools) and cmake.
# hack/image-check.sh also runs the rest of the Dockerfile and tests the image.
#
#   hack/image.sh dist/amd64
#
# For trials, PROFILE=dev builds faster, and TARGET=x86_64-unknown-linux-gnu links glibc statically and needs no musl.
set -euo pipefail
out=$(mkdir -p "${1:?usage: hack/image.sh FOLDER}" && cd "$1" && pwd)
cd "$(dirname "${BASH_SOURCE[0]}")/.."

fail() {
  echo "image.sh: $*" >&2
  exit 1
}

certificates=${SSL_CERT_FILE:-/etc/ssl/certs/ca-certificates.crt}
grep -q 'BEGIN CERTIFICATE' "$certificates" || fail "no CA certificates in $certificates: name their file in SSL_CERT_FILE"

profile=${PROFILE:-release}
target=${TARGET:-$(uname -m)-unknown-linux-musl}
built=${CARGO_TARGET_DIR:-target} options=()
# Without --target, dependencies that were compiled for this machine are used again.
if [ "$target" != "$(rustc --print host-tuple)" ]; then
  built+=/$target options+=(--target "$target")
fi
if [ ! -d "$(rustc --print target-libdir --target "$target")" ]; then
  rustup target add "$target" || fail "the standard library for $target is missing: install it with rustup"
fi
for name in tiphys tiphys-keeper; do
  cargo rustc --locked --profile "$profile" ${options[@]+"${options[@]}"} -p tiphys --bin "$name" -- \
    -C target-feature=+crt-static
  install -D -m 755 "$built/${profile/#dev/debug}/$name" "$out/usr/local/bin/$name"
  # Neither this image nor that of a runner needs a dynamic loader or a library.
  headers=$(readelf --program-headers "$out/usr/local/bin/$name") || fail "readelf cannot read $name"
  [[ $headers != *INTERP* ]] || fail "$name is not static"
done
for name in argocd-agent argocd-agentctl; do ln -sf tiphys "$out/usr/local/bin/$name"; done
# For trace collectors with a public certificate.
install -D -m 644 "$certificates" "$out/etc/ssl/certs/ca-certificates.crt"
# So that tools show a name for user 999.
install -d "$out/etc"
printf 'tiphys:x:999:999:Tiphys:/:/sbin/nologin\n' >"$out/etc/passwd"
printf 'tiphys:x:999:\n' >"$out/etc/group"
# For `agent start`.
install -d "$out/var/lib/tiphys"

"$out/usr/local/bin/tiphys" version
"$out/usr/local/bin/argocd-agent" version
