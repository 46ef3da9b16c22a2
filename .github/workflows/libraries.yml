# The tests of families and engines with the newest releases of the libraries.
name: libraries
on:
  schedule:
    - cron: "29 5 * * 1"
  workflow_dispatch:
permissions:
  contents: read
jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v5
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - run: bin/setup-venv tasks,dev
      - run: bin/test-libraries
        env:
          PIP_EXTRA_INDEX_URL: https://download.pytorch.org/whl/cpu
