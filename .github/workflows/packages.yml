name: Debian packages

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  package:
    strategy:
      matrix:
        # A package depends on the libraries of the Debian on which it is built.
        debian: [bookworm, trixie]
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    container:
      image: rust:1-${{ matrix.debian }}
    steps:
      - uses: actions/checkout@v4
        with:
          # The package's version has the number of commits.
          fetch-depth: 0
          persist-credentials: false
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: deploy/packages --package
      - run: deploy/package packages
      - uses: actions/upload-artifact@v4
        with:
          name: pollux-${{ github.ref_name }}-${{ matrix.debian }}
          path: packages/*.deb
          if-no-files-found: error
