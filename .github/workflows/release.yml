name: Release

# A tag creates a draft release, which a maintainer publishes (docs/internals/releasing.md).
# A manual run only builds and tests the artifacts.
on:
  push:
    tags: ["v*"]
  workflow_dispatch:

permissions:
  contents: read

env:
  RUSTUP_TOOLCHAIN: 1.95.0

jobs:
  check:
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v4
      - name: Check the tag, the changelog and the data fixture
        if: github.ref_type == 'tag'
        run: |
          # shellcheck source=scripts/common.sh
          source scripts/common.sh
          version=$(workspace_version)
          [ "$GITHUB_REF_NAME" = "v$version" ] ||
            fail "the tag is $GITHUB_REF_NAME, but Cargo.toml has version $version"
          grep -q "^## $version (20" CHANGELOG.md || fail "CHANGELOG.md has no section \"## $version (DATE)\""
          [ -f "broker/state/tests/released/$version.tar.gz" ] || fail "the data fixture of $version is missing"
          [ ! -s broker/tests/protocol/fixtures/unreleased.txt ] || fail "the protocol fixture is still called unreleased.txt"

  build:
    needs: check
    strategy:
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    # The binary needs the glibc and libstdc++ of the system that builds it, so this image sets the
    # minimum versions in docs/guides/install.md.
    container: rust:1.95.0-bookworm
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v4
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      # jemalloc fails on a kernel with larger pages than it was built for, and arm64 kernels use up to 64 KiB.
      - if: runner.arch == 'ARM64'
        run: echo JEMALLOC_SYS_WITH_LG_PAGE=16 >> "$GITHUB_ENV"
      - run: make release OUT=target/artifacts
      - name: Check that the build used the committed files
        run: |
          git status --porcelain
          [ -z "$(git status --porcelain)" ]
      - uses: actions/upload-artifact@v4
        with:
          name: ${{ matrix.runner }}
          path: target/artifacts
          if-no-files-found: error

  test:
    needs: build
    strategy:
      fail-fast: false
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v4
      - uses: actions/download-artifact@v4
        with:
          name: ${{ matrix.runner }}
          path: target/artifacts
      - uses: mamba-org/setup-micromamba@v2
      - run: sudo --preserve-env env "PATH=$PATH" "HOME=$HOME" deploy/package-test.sh
        env:
          RELEASE: target/artifacts
          SUITE: bookworm

  draft:
    if: github.ref_type == 'tag'
    needs: test
    runs-on: ubuntu-24.04
    permissions:
      contents: write
    steps:
      - uses: actions/checkout@v4
      - uses: actions/download-artifact@v4
        with:
          path: target/artifacts
      - name: Merge the artifacts of both architectures
        run: |
          mkdir target/release
          # The chart is the same for both, which the checksums confirm.
          for directory in target/artifacts/*; do cp "$directory"/raftmq* target/release; done
          sort --unique target/artifacts/*/SHA256SUMS | sort --key 2 > target/release/SHA256SUMS
          cd target/release
          sha256sum --check SHA256SUMS
      - name: Create the draft release
        env:
          GH_TOKEN: ${{ github.token }}
        run: |
          awk -v version="${GITHUB_REF_NAME#v}" '/^## / { wanted = $2 == version; next } wanted' \
            CHANGELOG.md > target/notes.md
          gh release create "$GITHUB_REF_NAME" --draft --verify-tag --title "RaftMQ ${GITHUB_REF_NAME#v}" \
            --notes-file target/notes.md target/release/*
