#!/usr/bin/env bash
# Creates the root directory of the image for this machine's architecture: the programs, linked statically with glibc, their
# links, and this machine's CA certificates (or those in SSL_CERT_FILE).
#
#   hack/image.sh dist/amd64 [OPTIONS OF CARGO...]
#
# PROFILE=dev builds faster.
set -euo pipefail
out=$(mkdir -p "${1:?usage: hack/image.sh DIRECTORY}" && cd "$1" && pwd)
cd "$(dirname "${BASH_SOURCE[0]}")/.."

fail() {
  echo "image.sh: $*" >&2
  exit 1
}

certificates=${SSL_CERT_FILE:-/etc/ssl/certs/ca-certificates.crt}
grep -q 'BEGIN CERTIFICATE' "$certificates" || fail "no CA certificates in $certificates: name their file in SSL_CERT_FILE"

profile=${PROFILE:-release}
for name in tiphys tiphys-keeper; do
  # Only the last step of the build differs from that of `cargo build`. cli/build.rs links the keeper at a fixed address.
  flags=(-C target-feature=+crt-static)
  [ "$name" = tiphys ] || flags+=(-C relocation-model=static)
  cargo rustc --locked --profile "$profile" "${@:2}" -p tiphys --bin "$name" -- "${flags[@]}"
  install -D -m 755 "${CARGO_TARGET_DIR:-target}/${profile/#dev/debug}/$name" "$out/usr/local/bin/$name"
  # The runner's pod copies the programs into any image, which may have no dynamic loader.
  headers=$(readelf --program-headers "$out/usr/local/bin/$name") || fail "readelf cannot read $name"
  [[ $headers != *INTERP* ]] || fail "$name is not static"
done
for name in argocd-agent argocd-agentctl; do ln -sf tiphys "$out/usr/local/bin/$name"; done
# For trace collectors with a public certificate.
install -D -m 644 "$certificates" "$out/etc/ssl/certs/ca-certificates.crt"
# A static glibc has these two sources of names built in.
echo 'hosts: files dns' >"$out/etc/nsswitch.conf"
# So that tools show a name for user 999.
echo 'tiphys:x:999:999:Tiphys:/:/sbin/nologin' >"$out/etc/passwd"
echo 'tiphys:x:999:' >"$out/etc/group"
# For `machine start`.
install -d "$out/var/lib/tiphys"

"$out/usr/local/bin/tiphys" version
"$out/usr/local/bin/argocd-agent" version
