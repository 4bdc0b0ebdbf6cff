# A commit runs .ci/run. Each night, and for a release, the sections of `make test-all` also run, side by side and with new seeds.
name: Test

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 2 * * *"
  workflow_call:

permissions:
  contents: read

jobs:
  # This check downloads RustSec's database, so it is not a part of `make ci`.
  advisories:
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v2
      - run: deploy/setup/deps.sh ci
      - run: target/ci/bin/cargo-deny --locked check advisories

  ci:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
          # The upgrade test builds the last release.
          fetch-depth: 0
      - uses: mamba-org/setup-micromamba@v2
      - uses: actions/cache@v4
        with:
          path: target
          key: ci-${{ hashFiles('Cargo.lock', 'tests/e2e/releases/build.sh') }}
      - run: .github/make.sh

  build:
    if: github.event_name == 'schedule' || github.ref_type == 'tag'
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    outputs:
      sections: ${{ steps.list.outputs.sections }}
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v2
      - uses: actions/cache@v4
        with:
          path: target
          key: all-${{ hashFiles('Cargo.lock') }}-${{ github.run_id }}
          restore-keys: all-${{ hashFiles('Cargo.lock') }}-
      - name: Build everything, with the shortest section
        run: .github/make.sh test-all ONLY=setup
      - id: list
        run: echo "sections=$(tests/section.sh --list | jq -cRn '[inputs]')" >>"$GITHUB_OUTPUT"

  all:
    needs: build
    runs-on: ubuntu-24.04
    timeout-minutes: 300
    strategy:
      fail-fast: false
      matrix:
        section: ${{ fromJSON(needs.build.outputs.sections) }}
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
          fetch-depth: 0
      - name: Make the sources older than their build, so that cargo does not repeat it
        run: find . -path ./.git -prune -o -exec touch --date=2000-01-01 {} +
      - uses: mamba-org/setup-micromamba@v2
      - uses: actions/cache/restore@v4
        with:
          path: target
          key: all-${{ hashFiles('Cargo.lock') }}-${{ github.run_id }}
          fail-on-cache-miss: true
      - run: .github/make.sh test-all ONLY="$SECTION" STRICT=1
        env:
          SECTION: ${{ matrix.section }}
