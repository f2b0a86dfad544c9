name: Test

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: true

jobs:
  test:
    # The container uses this kernel, which must be 6.8.10 or newer.
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    container:
      # Debian 12 with rustup, which installs the version in rust-toolchain.toml.
      image: rust:1-bookworm
      # The tests create network namespaces, control groups and loop devices, and kill processes that someone has to reap.
      options: --privileged --cgroupns=host --init --volume /dev:/dev
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: actions/setup-node@v4
        with:
          node-version: 26
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: deploy/test
