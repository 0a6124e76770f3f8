#!/usr/bin/env bash
# Builds the debug binary of an earlier commit, and prints its path. The binary stays in target/previous, so it is built once.
#
#   hack/previous-release.sh COMMIT
set -euo pipefail
revision=${1:?usage: hack/previous-release.sh COMMIT}
target=$(realpath --canonicalize-missing "${CARGO_TARGET_DIR:-$(dirname "${BASH_SOURCE[0]}")/../target}")
build_directory=$(realpath --canonicalize-missing "${CARGO_BUILD_BUILD_DIR:-$target}")
cd "$(dirname "${BASH_SOURCE[0]}")/.."

fail() {
  echo "previous-release.sh: $*" >&2
  exit 1
}

# CI runs the tasks as root, in the checkout of another user.
checkout_git() { git -c safe.directory="$PWD" "$@"; }

if ! commit=$(checkout_git rev-parse --quiet --verify "$revision^{commit}"); then
  if [ "$(checkout_git rev-parse --is-shallow-repository)" = true ]; then
    fail "this clone is shallow, and lacks $revision: run \`git fetch --unshallow\`"
  fi
  fail "this clone has no commit $revision: fetch it, or name another one with PREVIOUS=COMMIT"
fi

directory=$target/previous/$commit
scratch=$directory/scratch

build() {
  rm -rf "$scratch"
  mkdir -p "$scratch/source"
  checkout_git archive "$commit" | tar --extract --directory "$scratch/source"

  # Two checkouts with the same package version give their artefacts the same names, so Cargo would take the crates of one for
  # those of the other. The path of a workspace wrapper is part of these names, but not of the dependencies' names. So this
  # wrapper, which changes nothing, gives each commit its own crates.
  printf '#!/bin/sh\nexec "$@"\n' >"$scratch/rustc-wrapper"
  chmod +x "$scratch/rustc-wrapper"

  # The build directory has the compiled dependencies, and with the options of `make build` they have the same features. The
  # binaries go to another target directory, so today's stay as they are.
  (
    cd "$scratch/source"
    export CARGO_BUILD_BUILD_DIR=$build_directory
    export CARGO_TARGET_DIR=$scratch/target
    export RUSTC_WORKSPACE_WRAPPER=$scratch/rustc-wrapper
    export CARGO_INCREMENTAL=0
    cargo build --locked --workspace --bins
  )
  mv "$scratch/target/debug/tiphys" "$directory/tiphys"
  rm -rf "$scratch"
}

[ -x "$directory/tiphys" ] || build >&2
echo "$directory/tiphys"
