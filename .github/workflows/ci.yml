name: CI

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: true

env:
  CARGO_INCREMENTAL: 0
  # Newer Clippy versions add lints, so the toolchain is fixed.
  RUSTUP_TOOLCHAIN: 1.100.1

jobs:
  test:
    name: .ci/run
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v7
        with:
          # `make check` compares scripts/older-files.txt with an old commit.
          fetch-depth: 0
      - uses: ./.github/actions/toolchains
      - uses: Swatinem/rust-cache@v2
      - run: .ci/run

  suites:
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    runs-on: ubuntu-24.04
    outputs:
      parts: ${{ steps.list.outputs.parts }}
    steps:
      - uses: actions/checkout@v7
      - id: list
        run: echo "parts=$(scripts/extended.sh --matrix)" >> "$GITHUB_OUTPUT"

  extended:
    name: make extended SUITE=${{ matrix.suite }} PART=${{ matrix.part }}
    needs: suites
    runs-on: ubuntu-24.04
    # The release suite compiles RocksDB for two architectures.
    timeout-minutes: ${{ matrix.suite == 'release' && 180 || 90 }}
    strategy:
      fail-fast: false
      matrix:
        include: ${{ fromJSON(needs.suites.outputs.parts) }}
    steps:
      - uses: actions/checkout@v7
      - uses: ./.github/actions/toolchains
      - if: matrix.suite == 'failover' || matrix.suite == 'release'
        run: sudo apt-get update && sudo apt-get install --yes haproxy keepalived
      # Power cuts and full disks need loop devices, and therefore root.
      - run: sudo --preserve-env env "PATH=$PATH" "HOME=$HOME" make extended SUITE="$SUITE" PART="$PART"
        env:
          SUITE: ${{ matrix.suite }}
          PART: ${{ matrix.part }}
          # The default of 10 needs more disk space than a hosted runner has.
          BACKUP_GB: 1
      - name: Publish the failover matrix
        if: ${{ !cancelled() && matrix.suite == 'failover' }}
        run: |
          shopt -s nullglob
          cat /dev/null target/{chaos/failover-*,load-balancer*}/results.md >> "$GITHUB_STEP_SUMMARY"
