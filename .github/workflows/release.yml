# A tag vVERSION, with the version in Cargo.toml, creates the draft of a release. A maintainer publishes it.
name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  test:
    uses: ./.github/workflows/test.yml

  package:
    strategy:
      matrix:
        include:
          - { architecture: amd64, runner: ubuntu-24.04 }
          - { architecture: arm64, runner: ubuntu-24.04-arm }
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - name: Check that the tag names the version
        run: grep --fixed-strings --line-regexp "version = \"${GITHUB_REF_NAME#v}\"" Cargo.toml
      - uses: mamba-org/setup-micromamba@v2
      - run: .github/make.sh package
      - run: .github/make.sh ci ONLY=deploy/test_package.py NEZHA_PACKAGE_DIR=target/package STRICT=1
      - name: Check that the wheel can be imported
        run: |
          python3 -m venv "$RUNNER_TEMP/venv"
          "$RUNNER_TEMP/venv/bin/pip" install --no-index target/package/python/*.whl
          "$RUNNER_TEMP/venv/bin/python" -c "import nezha"
      - uses: actions/upload-artifact@v6
        with:
          name: package-${{ matrix.architecture }}
          path: target/package/
          if-no-files-found: error

  macos-wheel:
    strategy:
      matrix:
        include:
          - { architecture: amd64, runner: macos-15-intel }
          - { architecture: arm64, runner: macos-15 }
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - name: Install Rust and maturin
        run: |
          rustup default 1.95
          python3 -m venv target/maturin
          target/maturin/bin/pip install --requirement deploy/setup/packages/maturin.pip
      - run: deploy/package/wheel.sh target/package/python
      - name: Check that the wheel can be imported
        run: |
          python3 -m venv "$RUNNER_TEMP/venv"
          "$RUNNER_TEMP/venv/bin/pip" install --no-index target/package/python/*.whl
          "$RUNNER_TEMP/venv/bin/python" -c "import nezha"
      - uses: actions/upload-artifact@v6
        with:
          name: package-macos-${{ matrix.architecture }}
          path: target/package/
          if-no-files-found: error

  release:
    needs: [test, package, macos-wheel]
    runs-on: ubuntu-24.04
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v7
        with:
          pattern: package-*
      - name: Merge and verify the checksums
        run: |
          mv package-*/nezha* .
          cat package-*/SHA256SUMS >SHA256SUMS
          sha256sum --check SHA256SUMS
      - name: Add the wheels and one sdist
        run: |
          mv package-*/python/*.whl package-amd64/python/*.tar.gz .
          sha256sum nezha_client-* >>SHA256SUMS
      - run: gh release create "$GITHUB_REF_NAME" --draft --verify-tag --generate-notes nezha* SHA256SUMS
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
