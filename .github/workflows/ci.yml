# What every commit has to pass: the stages of .ci/run as parallel jobs, and a build of both images.
name: ci
on:
  push:
    branches: [main]
  pull_request:
  workflow_call:

permissions:
  contents: read

jobs:
  stage:
    strategy:
      fail-fast: false
      matrix:
        stage: [clients, differential, chaos, chart, tests, lint, kind, system, maintenance, migration, bystanders, examples, counts, aarch64]
    runs-on: ubuntu-24.04
    timeout-minutes: 90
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
          cache: ${{ matrix.stage }}
      - run: .ci/run ${{ matrix.stage }}
      - if: failure()
        uses: actions/upload-artifact@v7
        with:
          name: logs-${{ strategy.job-index }}
          include-hidden-files: true
          path: |
            ~/.cache/ringmaster/logs
            ~/.cache/ringmaster/source/target/e2e/results

  images:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v7
      - run: |
          for target in operator node; do
            docker build --target "$target" --tag "$target" .
            docker run --rm "$target" --version
          done
          docker run --detach --name cache --volume cache:/data node
          timeout 30 sh -c 'until docker inspect cache | grep -q "Status.: .healthy"; do sleep 1; done'
          test "$(docker exec cache redis-cli ping)" = PONG
          docker stop cache
          test "$(docker wait cache)" = 0
