name: task
description: Runs a task of the Makefile, with kind for the clusters that need nodes
inputs:
  task:
    description: Arguments of make
    required: true
runs:
  using: composite
  steps:
    - uses: actions/setup-go@924ae3a1cded613372ab5595356fb5720e22ba16 # v6.5.0
      with:
        go-version-file: hack/catalog/go.mod
        cache-dependency-path: hack/*/go.sum
    - uses: mamba-org/setup-micromamba@add3a49764cedee8ee24e82dfde87f5bc2914462 # v2.0.7
      with:
        init-shell: none
    - uses: helm/kind-action@ef37e7f390d99f746eb8b610417061a60e82a6cc # v1.14.0
      with:
        install_only: true
        version: v0.30.0
    - uses: Swatinem/rust-cache@6323deb102c322ba6fcbdcafc7e3dddab59af2b6 # v2.9.2
      with:
        key: ${{ inputs.task }}
    - shell: bash
      env:
        TASK: ${{ inputs.task }}
      # Some tests need root. Rust comes with the runner's rustup, in the version of rust-toolchain.toml.
      run: |
        read -ra task <<<"$TASK"
        trap 'sudo chown -R "$USER" . ~/.cargo ~/.cache ~/go' EXIT
        # Root in a user namespace has no rights to the files of other users.
        chmod o+rx ~
        sudo sysctl fs.inotify.max_user_instances=1024
        sudo --preserve-env env "PATH=$PATH" NODES=kind make "${task[@]}"
