#!/usr/bin/env bash
# Prints the directory with Argo CD's manifests. Its package has none; they come with the Go module that hack/rules imports.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/rules"
module=$(go mod download -json github.com/argoproj/argo-cd/v3 | jq -er .Dir)
echo "$module/manifests"
