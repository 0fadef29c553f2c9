name: CI

on:
  push:
    branches: [main]
  pull_request:
  workflow_call:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  ci:
    runs-on: ubuntu-24.04
    # .ci/tools installs Debian packages, and the tests need root for namespaces, cgroups, loop devices and their own Docker daemon.
    container:
      image: rust:1-bookworm
      options: --privileged --init
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: ./.github/actions/prepare
        id: prepare
      - run: bash .ci/run
      # A saved cache cannot be changed, so only a complete one is saved.
      - if: steps.prepare.outputs.cache-hit != 'true'
        uses: actions/cache/save@v4
        with:
          path: ${{ steps.prepare.outputs.cache-paths }}
          key: ${{ steps.prepare.outputs.cache-key }}

  macos-client:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - run: rustup target add aarch64-apple-darwin
      - run: .ci/macos
