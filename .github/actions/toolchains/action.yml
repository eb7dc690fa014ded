name: Toolchains
description: Installs the toolchains that scripts/setup.sh requires for the tests. That script upgrades Maven itself.

runs:
  using: composite
  steps:
    - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal --component clippy,rustfmt
      shell: bash
    - name: Install GCC 16
      run: |
        sudo add-apt-repository --yes ppa:ubuntu-toolchain-r/test
        sudo apt-get install --yes --no-install-recommends gcc-16 g++-16
        sudo ln -s /usr/bin/gcc-16 /usr/local/bin/cc
        sudo ln -s /usr/bin/g++-16 /usr/local/bin/c++
      shell: bash
    - uses: actions/setup-go@v7
      with:
        go-version: "1.27"
        cache: false
    - uses: actions/setup-java@v6
      with:
        distribution: temurin
        java-version: "25"
    - uses: actions/setup-node@v7
      with:
        node-version: "26"
    - uses: actions/setup-python@v7
      with:
        python-version-file: .python-version
    - uses: mamba-org/setup-micromamba@v3
