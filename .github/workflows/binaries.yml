# Builds and tests the binaries of a release, without publishing them. The release and the nightly workflow call it.
name: binaries
on:
  workflow_call:
  pull_request:
    paths: [.github/workflows/binaries.yml, hack/release/**, rust-toolchain.toml]
permissions:
  contents: read
jobs:
  # The static binaries of the image are those that this job builds and tests.
  image:
    strategy:
      matrix:
        include:
          - {arch: amd64, runner: ubuntu-24.04, task: pods}
          # The peers are not packaged for arm64.
          - {arch: arm64, runner: ubuntu-24.04-arm, task: binaries}
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 180
    steps:
      - uses: actions/checkout@fbc6f3992d24b796d5a048ff273f7fcc4a7b6c09 # v5.1.0
      - run: hack/release/names.sh >>"$GITHUB_ENV"
      - uses: ./.github/actions/task
        with:
          task: ${{ matrix.task }} PROFILE=release
      # An artifact keeps links and permissions only inside an archive.
      - run: tar --create --file root-${{ matrix.arch }}.tar --directory target/dist ${{ matrix.arch }}
      - uses: actions/upload-artifact@ea165f8d65b6e75b540449e92b4886f43607fa02 # v4.6.2
        with:
          name: root-${{ matrix.arch }}
          path: root-${{ matrix.arch }}.tar
          retention-days: 7

  download:
    strategy:
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm, macos-15, macos-15-intel]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@fbc6f3992d24b796d5a048ff273f7fcc4a7b6c09 # v5.1.0
      - uses: taiki-e/install-action@ba47c86ac325773530516bb756137ac718732518 # v2.86.5
        with:
          tool: cargo-cyclonedx
      - run: hack/release/binaries.sh dist
      - uses: actions/upload-artifact@ea165f8d65b6e75b540449e92b4886f43607fa02 # v4.6.2
        with:
          name: download-${{ matrix.runner }}
          path: dist/*
          retention-days: 7
