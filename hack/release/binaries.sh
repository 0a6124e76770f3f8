#!/usr/bin/env bash
# Builds and tries the binaries that people download, for this machine's system and architecture. Writes their archive and their
# SBOM into DIRECTORY.
#
#   hack/release/binaries.sh DIRECTORY
#
# Needs cargo-cyclonedx, and on Linux also Docker.
set -euo pipefail
out=$(mkdir -p "${1:?usage: hack/release/binaries.sh DIRECTORY}" && cd "$1" && pwd)
cd "$(dirname "${BASH_SOURCE[0]}")/../.."
source hack/release/names.sh

system=$(uname -s | tr '[:upper:]' '[:lower:]')
platform=$system-$(uname -m | sed -e s/x86_64/amd64/ -e s/aarch64/arm64/)
root=$(mktemp -d)
trap 'rm -rf "$root"' EXIT

if [ "$system" = linux ]; then
  # These binaries are not static, because that glibc would load the name service modules of another version. So they are linked
  # with an old glibc. The image supplies only that and a C compiler; Rust is this machine's, as rust-toolchain.toml selects it.
  docker run --rm --user "$(id -u):$(id -g)" --volume "$PWD:/src:ro" --volume "$(rustc --print sysroot):/rust:ro" \
    --volume "$root:/out" --workdir /src --env CARGO_HOME=/tmp/cargo --env TIPHYS_AGENT_CHART --env TIPHYS_GIT_REVISION \
    "quay.io/pypa/manylinux_2_28_$(uname -m)" \
    sh -c 'PATH=/rust/bin:$PATH cargo install --locked --path cli --root /out --target-dir /tmp/target --no-track'
else
  cargo install --locked --path cli --root "$root" --no-track
fi
"$root/bin/tiphys" demo --once
hack/release/archive.sh "$root/bin" "$out/tiphys-$platform.tar.gz"

cargo cyclonedx --manifest-path cli/Cargo.toml --format json --target "$(rustc --print host-tuple)" --override-filename tiphys
mv cli/tiphys*.json "$out/tiphys-$platform.cdx.json"
