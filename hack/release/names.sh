#!/usr/bin/env bash
# Derives the version and the addresses of a release from Cargo.toml and from GITHUB_REPOSITORY, which is OWNER/NAME. Fails if a
# workflow runs for another tag than that of the version.
#
#   source hack/release/names.sh             in the other scripts, at the root of the repository
#   hack/release/names.sh >>"$GITHUB_ENV"    prints the variables, for the later steps of a job
#
# It also runs in the Bash 3 of macOS.
set -euo pipefail

fail() {
  echo "${0##*/}: $*" >&2
  exit 1
}

[[ ${GITHUB_REPOSITORY:-} == ?*/?* ]] || fail "set GITHUB_REPOSITORY to the repository's OWNER/NAME"
RELEASE_VERSION=$(sed -n '/^\[workspace.package\]/,/^\[/s/^version = "\(.*\)"$/\1/p' Cargo.toml)
[ -n "$RELEASE_VERSION" ] || fail "Cargo.toml has no version in [workspace.package]"
[ "${GITHUB_REF_TYPE:-}" != tag ] || [ "$GITHUB_REF_NAME" = "v$RELEASE_VERSION" ] ||
  fail "the tag is $GITHUB_REF_NAME, but Cargo.toml has $RELEASE_VERSION: delete the tag, or commit that version first"

# Registries take no capital letters, but GitHub does.
lower_case=$(tr '[:upper:]' '[:lower:]' <<<"$GITHUB_REPOSITORY")
export RELEASE_VERSION
export RELEASE_SOURCE=https://github.com/$GITHUB_REPOSITORY
export RELEASE_IMAGE=ghcr.io/$lower_case
export RELEASE_CHARTS=oci://ghcr.io/${lower_case%/*}/charts
export RELEASE_MANUAL=https://${lower_case%/*}.github.io/${GITHUB_REPOSITORY#*/}
# The compiler reads these two: for the command that `tiphys agent add` prints, and for the metric argocd_agent_build_info.
export TIPHYS_AGENT_CHART=$RELEASE_CHARTS/tiphys-agent
export TIPHYS_GIT_REVISION=${GITHUB_SHA:-}

[ "${BASH_SOURCE[0]}" != "$0" ] || env | grep -E '^(RELEASE_[A-Z]+|TIPHYS_AGENT_CHART|TIPHYS_GIT_REVISION)=' | sort
