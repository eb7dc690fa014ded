name: Release

# A tag publishes the archives, the packages, the image and the chart (deploy/README.md).
# A manual run only builds and tests them. The repository variable REGISTRY is the host name of GitHub's container registry.
on:
  push:
    tags: ["v*"]
  workflow_dispatch:

permissions:
  contents: read

env:
  RUSTUP_TOOLCHAIN: 1.100.1

jobs:
  check:
    runs-on: ubuntu-24.04
    outputs:
      image: ${{ steps.names.outputs.image }}
    steps:
      - uses: actions/checkout@v7
      - name: Derive the name of the image
        id: names
        env:
          REGISTRY: ${{ vars.REGISTRY }}
        run: |
          : "${REGISTRY:?set the repository variable REGISTRY; see deploy/README.md}"
          echo "image=$REGISTRY/${GITHUB_REPOSITORY,,}" >> "$GITHUB_OUTPUT"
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
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    steps:
      - uses: actions/checkout@v7
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal
      - uses: actions/setup-python@v7
        with:
          python-version-file: .python-version
      - run: make release OUT=target/artifacts
        env:
          IMAGE: ${{ needs.check.outputs.image }}
      - name: Check that the build used the committed files
        run: |
          git status --porcelain
          [ -z "$(git status --porcelain)" ]
      - uses: actions/upload-artifact@v7
        with:
          name: release
          path: target/artifacts
          if-no-files-found: error

  test:
    needs: build
    strategy:
      fail-fast: false
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v7
      - uses: actions/download-artifact@v8
        with:
          name: release
          path: target/artifacts
      - uses: actions/setup-java@v6
        with:
          distribution: temurin
          java-version: "25"
      - uses: mamba-org/setup-micromamba@v3
      - run: sudo apt-get update && sudo apt-get install --yes haproxy
      - run: sudo --preserve-env env "PATH=$PATH" "HOME=$HOME" deploy/package-test.sh
        env:
          RELEASE: target/artifacts
          SUITE: bookworm

  publish:
    if: github.ref_type == 'tag'
    needs: [check, test]
    runs-on: ubuntu-24.04
    permissions:
      contents: write
      packages: write
    env:
      GH_TOKEN: ${{ github.token }}
      IMAGE: ${{ needs.check.outputs.image }}
    steps:
      - uses: actions/checkout@v7
      - uses: actions/download-artifact@v8
        with:
          name: release
          path: target/artifacts
      - name: Push the image and the chart
        run: |
          buildah login --username "$GITHUB_ACTOR" --password-stdin "${IMAGE%%/*}" <<< "$GH_TOKEN"
          helm registry login --username "$GITHUB_ACTOR" --password-stdin "${IMAGE%%/*}" <<< "$GH_TOKEN"
          deploy/publish.sh target/artifacts "$IMAGE" "${IMAGE%/*}/charts"
      - name: Create the release
        run: |
          version=${GITHUB_REF_NAME#v}
          {
            echo "The image is \`$IMAGE:$version\`, and the chart is \`oci://${IMAGE%/*}/charts/raftmq\`."
            awk -v version="$version" '/^## / { wanted = $2 == version; next } wanted' CHANGELOG.md |
              sed "s#](docs/#]($GITHUB_SERVER_URL/$GITHUB_REPOSITORY/blob/$GITHUB_REF_NAME/docs/#g"
          } > target/notes.md
          gh release create "$GITHUB_REF_NAME" --verify-tag --title "RaftMQ $version" \
            --notes-file target/notes.md target/artifacts/*
