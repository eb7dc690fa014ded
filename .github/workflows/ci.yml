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
  RUSTUP_TOOLCHAIN: 1.95.0

jobs:
  test:
    name: .ci/run
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v4
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal --component clippy,rustfmt
      - uses: Swatinem/rust-cache@v2
      - uses: mamba-org/setup-micromamba@v2
      - run: .ci/run

  shards:
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    runs-on: ubuntu-24.04
    outputs:
      names: ${{ steps.list.outputs.names }}
    steps:
      - uses: actions/checkout@v4
      - id: list
        run: echo "names=$(scripts/extended.sh --names | jq -Rnc '[inputs]')" >> "$GITHUB_OUTPUT"

  extended:
    name: make extended SHARD=${{ matrix.shard }}
    needs: shards
    runs-on: ubuntu-24.04
    # The package shard compiles RocksDB for two architectures.
    timeout-minutes: ${{ matrix.shard == 'package' && 180 || 60 }}
    strategy:
      fail-fast: false
      matrix:
        shard: ${{ fromJSON(needs.shards.outputs.names) }}
    steps:
      - uses: actions/checkout@v4
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal --component clippy,rustfmt
      - uses: mamba-org/setup-micromamba@v2
      # Power cuts and full disks need loop devices, and therefore root.
      - run: sudo --preserve-env env "PATH=$PATH" "HOME=$HOME" make extended SHARD="$SHARD"
        env:
          SHARD: ${{ matrix.shard }}
          # The default of 10 needs more disk space than a hosted runner has.
          BACKUP_GB: 1
      - name: Publish the failover matrix
        if: ${{ !cancelled() && startsWith(matrix.shard, 'failover-') }}
        run: cat target/chaos/failover-*/results.md >> "$GITHUB_STEP_SUMMARY"
