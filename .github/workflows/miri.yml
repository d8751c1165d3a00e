# The modules with `unsafe` code under Miri, which finds what no machine shows: it needs a nightly compiler, so it is apart from CI.
name: miri
on:
  push:
    branches: [main]
    paths: [node/engine/src/keyspace/**, node/script/src/current.rs, .github/workflows/miri.yml]
  pull_request:
    paths: [node/engine/src/keyspace/**, node/script/src/current.rs, .github/workflows/miri.yml]
  workflow_dispatch:

permissions:
  contents: read

jobs:
  miri:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v7
      - run: rustup toolchain install nightly --profile minimal --component miri,rust-src
      # Lua is C, which Miri does not run: of the script crate only the module that lends the host.
      - run: cargo +nightly miri test --package ringmaster-engine --lib -- keyspace::block keyspace::thin keyspace::tagged keyspace::table keyspace::entry keyspace::slabs
        env:
          PROPTEST_CASES: 4
          # proptest reads the working directory, which Miri's isolation forbids.
          MIRIFLAGS: -Zmiri-disable-isolation
      - run: "cargo +nightly miri test --package ringmaster-script --lib -- current::"
