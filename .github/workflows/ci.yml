# Runs the same checks as a local `.ci/run lints`, `.ci/run` and `.ci/run slow`.
name: CI

on:
  push:
    branches: [main]
  pull_request:
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

env:
  CI: "true"

jobs:
  # Reports format and lints long before the tests end. Only this job lints the build without features.
  lints:
    runs-on: ubuntu-24.04
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: ./.github/actions/setup
      - run: .ci/run lints

  ci:
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    strategy:
      fail-fast: false
      matrix:
        part: ["", slow]
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: ./.github/actions/setup
      - uses: actions/cache@v4
        with:
          path: ~/.cache/obelysk-ci
          key: obelysk-ci-${{ runner.os }}-${{ runner.arch }}-${{ github.sha }}
          restore-keys: obelysk-ci-${{ runner.os }}-${{ runner.arch }}-
      - run: .ci/run ${{ matrix.part }}
