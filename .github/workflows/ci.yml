# The tasks of .ci/run, side by side.
name: ci
on:
  push:
    branches: [main]
  pull_request:
  workflow_call:
permissions:
  contents: read
concurrency:
  group: ci-${{ github.ref }}
  cancel-in-progress: true
jobs:
  task:
    strategy:
      fail-fast: false
      matrix:
        task: [lint, test, test-slow, api-servers, argocd, pods]
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v5
      - uses: ./.github/actions/task
        with:
          task: ${{ matrix.task }}

  dockerfile:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v5
      - uses: docker/setup-buildx-action@v3
      - uses: docker/build-push-action@v6
        with:
          context: .
          load: true
          tags: tiphys:ci
          cache-from: type=gha
          cache-to: type=gha
      - run: ENGINE=docker hack/image-check.sh tiphys:ci
