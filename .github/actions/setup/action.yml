name: setup
description: Installs the languages that .ci/run expects in the job's Debian container, and restores what takes long to build.
inputs:
  cache:
    description: Jobs with the same name share a cache.
    required: true
runs:
  using: composite
  steps:
    - shell: bash
      run: |
        git config --global --add safe.directory "$GITHUB_WORKSPACE"
        rustup component add clippy rustfmt
    - uses: actions/setup-go@v6
      with:
        go-version-file: e2e/cluster/tools/cluster/go.mod
        cache: false
    - uses: actions/setup-node@v6
      with:
        node-version: 26
    - uses: actions/setup-java@v5
      with:
        distribution: temurin
        java-version: 25
    - uses: mamba-org/setup-micromamba@v3
      with:
        init-shell: none
    # Debian's are too old, and the builds of actions/setup-python need Ubuntu's C library.
    - shell: bash
      run: |
        ci/conda python "$(cat .python-version)" >>"$GITHUB_PATH"
        maven=3.10.3
        curl --fail --silent --show-error "https://repo.maven.apache.org/maven2/org/apache/maven/apache-maven/$maven/apache-maven-$maven-bin.tar.gz" |
          tar -xz -C /opt
        echo "/opt/apache-maven-$maven/bin" >>"$GITHUB_PATH"
    - uses: actions/cache@v5
      with:
        path: ~/.cache/ringmaster/released
        key: ${{ inputs.cache }}-${{ hashFiles('e2e/released') }}
    # Only a job that has compiled Kubernetes has this folder, and saves it.
    - uses: actions/cache@v5
      with:
        path: ~/.cache/ringmaster/e2e/tools
        key: kubernetes-${{ hashFiles('e2e/cluster/tools/**', 'e2e/cluster/tools.bash') }}
