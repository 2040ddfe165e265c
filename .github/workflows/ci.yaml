# The same check as on a contributor's machine: .ci/run calls `make lint`, `make test` and `make test-full`. The long runs are weekly.
name: CI

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 2 * * 0"
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: true

jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 150
    steps:
      - uses: actions/checkout@v4
      - uses: ./.github/actions/run
        with:
          command: SLOW_MINUTES=300 .ci/run

  weekly:
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    strategy:
      fail-fast: false
      matrix:
        target:
          - chaos MINUTES=20
          - test-compat FROM=8792efeb # version 0.10.0
          - test-damage
          - test-long
          - test-versions VERSIONS="13 14"
          - test-versions VERSIONS="15 16"
          - test-versions VERSIONS="17 18"
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0
      - uses: ./.github/actions/run
        with:
          command: make ${{ matrix.target }}
