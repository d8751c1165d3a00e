# Every group of `.ci/run --full`: all tests on kind, new seeds, fuzzing, sanitizers and advisories.
name: nightly
on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:
  workflow_call:

permissions:
  contents: read

jobs:
  groups:
    runs-on: ubuntu-24.04
    outputs:
      names: ${{ steps.list.outputs.names }}
    steps:
      - uses: actions/checkout@v7
      - id: list
        run: echo "names=$(.ci/run --groups | jq --raw-input . | jq --slurp --compact-output .)" >>"$GITHUB_OUTPUT"

  group:
    needs: groups
    strategy:
      fail-fast: false
      matrix:
        group: ${{ fromJSON(needs.groups.outputs.names) }}
    runs-on: ubuntu-24.04
    timeout-minutes: 150
    container:
      image: rust:1.100-bookworm
      # e2e/cluster runs kind on a container engine of its own.
      options: --init --privileged --cgroupns host
    steps:
      - uses: actions/checkout@v7
        with:
          # The upgrade tests build released commits.
          fetch-depth: 0
      - uses: ./.github/actions/setup
        with:
          cache: kind
      - run: .ci/run --full ${{ matrix.group }}
      - if: failure()
        uses: actions/upload-artifact@v7
        with:
          name: full-logs-${{ strategy.job-index }}
          include-hidden-files: true
          path: |
            ~/.cache/ringmaster/logs
            ~/.cache/ringmaster/source/fuzz/artifacts
