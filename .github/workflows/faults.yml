# The fault search on seeds that no run has used. A failing seed replays anywhere: bin/bench faults --seeds SEED --log
name: faults
on:
  schedule:
    - cron: "17 3 * * *"
  workflow_dispatch:
permissions:
  contents: read
jobs:
  search:
    runs-on: ubuntu-24.04
    timeout-minutes: 150
    steps:
      - uses: actions/checkout@v5
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - run: bin/bench faults --mutants
      - run: |
          first=$((GITHUB_RUN_NUMBER * 100000))
          bin/bench faults --seeds "$first..$((first + 99999))" --minutes 60 --shrink --save failures
      - if: failure()
        uses: actions/upload-artifact@v6
        with:
          name: failing-scenarios
          path: failures
