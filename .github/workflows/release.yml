# Publishes a release for each tag like v0.2.0: the wheel, its hash, and the section of CHANGELOG.md about it.
name: release
on:
  push:
    tags: ["v*"]
permissions:
  contents: write
jobs:
  test:
    uses: ./.github/workflows/nightly.yml
  publish:
    needs: test
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v5
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - run: pip wheel --no-deps --wheel-dir dist .
      - run: ls "dist/p2prl-${GITHUB_REF_NAME#v}-py3-none-any.whl"  # fails where the tag is not the version in p2prl/__init__.py
      - run: |
          bin/release-notes "${GITHUB_REF_NAME#v}" > notes.md
          (cd dist && printf '\nSHA-256 of the wheel, which anybody can build again from this tag:\n\n    ' && sha256sum -- *.whl) >> notes.md
          gh release create "$GITHUB_REF_NAME" dist/*.whl --verify-tag --title "p2prl ${GITHUB_REF_NAME#v}" --notes-file notes.md
        env:
          GH_TOKEN: ${{ github.token }}
