#!/usr/bin/env bash
# Runs the steps of a release that neither compile nor publish, for a made-up repository, and checks their results.
#
#   hack/release/dry-run.sh
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."
export GITHUB_REPOSITORY=Example/Tiphys
unset GITHUB_REF_TYPE
source hack/release/names.sh

scratch=$(mktemp -d)
trap 'rm -rf "$scratch"' EXIT
dist=$scratch/dist
mkdir "$dist" "$scratch/built" "$scratch/unpacked"

refuses() { # TEXT COMMAND...
  local said
  ! said=$("${@:2}" 2>&1) || fail "this must fail: ${*:2}"
  [[ $said == *"$1"* ]] || fail "expected '$1' from ${*:2}: $said"
}

# Only the tag of the version is released, and only the highest version is the latest.
names=$(GITHUB_REF_TYPE=tag GITHUB_REF_NAME=v$RELEASE_VERSION hack/release/names.sh)
grep -qx TIPHYS_AGENT_CHART=oci://ghcr.io/example/charts/tiphys-agent <<<"$names" || fail "unexpected names: $names"
refuses 'the tag is v0.0.0' env GITHUB_REF_TYPE=tag GITHUB_REF_NAME=v0.0.0 hack/release/names.sh
while read -r version expected tags; do
  channel=$(tr ' ' '\n' <<<"$tags" | hack/release/channel.sh "$version")
  [ "$channel" = "$expected" ] || fail "$version is $channel beside the tags '$tags', but must be $expected"
done <<'CASES'
0.1.0 latest
0.1.0-rc.1 prerelease
1.10.0 latest v1.9.0 v1.10.0 v1.10.0-rc.1 v2.0.0-rc.1 wip
1.9.1 older v1.9.0 v1.9.1 v1.10.0
2.0.0-rc.1 prerelease v1.9.0
CASES

# The charts pull the image with the tag of their version, so a reader who copies another one gets pods that cannot start.
! grep -rnoE '(example\.com/tiphys:|newTag: |targetRevision: )[0-9]+\.[0-9][0-9A-Za-z.-]*' \
  docs/src/{install,kustomize,machines}.md docs/examples/platform/agent.yaml | grep -v "[: ]$RELEASE_VERSION\$" >&2 ||
  fail "the lines above must name the version in Cargo.toml, $RELEASE_VERSION"

# A script stands in for the binaries, whose build takes too long.
build() { # VERSION CHART
  printf '#!/bin/sh\n# %s\necho %s\n' "$2" "$1" | tee "$scratch/built/tiphys-keeper" >"$scratch/built/tiphys"
  chmod +x "$scratch"/built/*
}
pack=(hack/release/archive.sh "$scratch/built" "$dist/tiphys-linux-amd64.tar.gz")
build "$RELEASE_VERSION" manifests/helm/tiphys-agent
refuses 'chart of the checkout' "${pack[@]}"
build 0.0.0 "$TIPHYS_AGENT_CHART"
refuses 'has version 0.0.0' "${pack[@]}"
build "$RELEASE_VERSION" "$TIPHYS_AGENT_CHART"
"${pack[@]}"

hack/release/assemble.sh "sha256:$(printf '%064d' 0)" "$dist" >/dev/null
(cd "$dist" && sha256sum --check --quiet SHA256SUMS)
for archive in "$dist"/*.tar.gz "$dist"/*.tgz; do tar --extract --file "$archive" --directory "$scratch/unpacked"; done
[ "$("$scratch/unpacked/bin/argocd-agentctl")" = "$RELEASE_VERSION" ] || fail "the archive's argocd-agentctl does not run"
dangling=$(find "$scratch/unpacked" -xtype l)
[ -z "$dangling" ] || fail "these links lead out of their archive: $dangling"
! grep -rn 'docs/src' "$scratch/unpacked" "$dist/README.md" >&2 || fail "the lines above name a path of the checkout"

# Each alert has an absolute runbook_url, and each link to the manual leads to a file and a heading there.
! grep runbook_url: "$scratch/unpacked/manifests/observability/prometheus-rules.yaml" | grep -vF "$RELEASE_MANUAL/" >&2 ||
  fail "the runbooks above are not in the manual"
hack/release/manual.sh "$scratch/manual"
links=$(grep -rhoE "$RELEASE_MANUAL/[a-z/-]+\.[a-z]+(#[a-z0-9-]+)?" "$scratch/unpacked" "$dist/README.md" | sort -u)
while IFS='#' read -r url anchor; do
  file=$scratch/manual${url#"$RELEASE_MANUAL"}
  [ -f "$file" ] || fail "the manual lacks $url"
  [ -z "$anchor" ] || grep -qF "id=\"$anchor\"" "$file" || fail "$url has no heading $anchor"
done <<<"$links"
[ -f "$scratch/manual/examples/operators/roles.yaml" ] || fail "the manual lacks its examples"
echo "dry-run.sh: ok"
