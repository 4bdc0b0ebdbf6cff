name: Test

on:
  push:
    branches: [main]
  pull_request:
  workflow_call:

permissions:
  contents: read

jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 150
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v2
      - name: Free disk space for the builds
        run: sudo rm -rf /usr/local/lib/android /usr/share/dotnet
      - run: .github/make.sh test STRICT=1
      - if: failure()
        uses: actions/upload-artifact@v6
        with:
          name: logs
          path: target/test/*.log
