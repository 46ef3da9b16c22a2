# The whole suite, which a release requires too. The environment is not cached, so that this also tests an installation with pip.
name: nightly
on:
  schedule:
    - cron: "43 1 * * *"
  workflow_dispatch:
  workflow_call:
permissions:
  contents: read
jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 350
    strategy:
      fail-fast: false
      matrix:
        part: [unit, simulated, e2e, long]
    steps:
      - uses: actions/checkout@v5
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - uses: actions/setup-node@v6
        with:
          node-version: 26
      # With it, .ci/run installs Kubo for the tests of meeting through IPFS.
      - uses: mamba-org/setup-micromamba@v3
        with:
          init-shell: none
      - run: sudo env "PATH=$PATH" .ci/run ${{ matrix.part }}
      - if: always()
        uses: actions/upload-artifact@v6
        with:
          name: durations-${{ matrix.part }}
          path: build/test-durations.json
