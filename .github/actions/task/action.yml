name: task
description: Runs a task of the Makefile, with kind for the clusters that need nodes
inputs:
  task:
    description: Arguments of make
    required: true
runs:
  using: composite
  steps:
    - uses: actions/setup-go@v6
      with:
        go-version-file: hack/catalog/go.mod
        cache-dependency-path: hack/*/go.sum
    - uses: mamba-org/setup-micromamba@v2
      with:
        init-shell: none
    - uses: helm/kind-action@v1
      with:
        install_only: true
        version: v0.30.0
    - uses: Swatinem/rust-cache@v2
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
