name: Extended

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}

jobs:
  list:
    runs-on: ubuntu-24.04
    timeout-minutes: 5
    outputs:
      parts: ${{ steps.list.outputs.parts }}
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - id: list
        run: echo "parts=$(.ci/extended --list | grep -oE '^[^/ ]+' | jq -Rnc '[inputs] | unique')" >>"$GITHUB_OUTPUT"

  extended:
    needs: list
    strategy:
      fail-fast: false
      matrix:
        part: ${{ fromJSON(needs.list.outputs.parts) }}
    runs-on: ubuntu-24.04
    # The same container as in ci.yml, whose cache this job reads.
    container:
      image: rust:1-bookworm
      options: --privileged --init
    timeout-minutes: 240
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
          # The upgrade tests build the previous release.
          fetch-depth: 0
      - uses: ./.github/actions/prepare
      - run: .ci/extended "$PART"
        env:
          PART: ${{ matrix.part }}
      - name: List the last passes
        if: ${{ !cancelled() }}
        run: .ci/extended --list "$PART" | sed 's/^/    /' >>"$GITHUB_STEP_SUMMARY"
        env:
          PART: ${{ matrix.part }}
