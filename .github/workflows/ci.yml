# Runs the same checks as a local `.ci/run`.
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

jobs:
  ci:
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    env:
      CI: "true"
    steps:
      # .ci/run saves its cache only if 20 GiB are still free after the build.
      - name: Free disk space
        run: |
          sudo rm -rf /usr/local/lib/android /usr/share/dotnet /usr/share/swift /usr/local/.ghcup /opt/ghc /opt/hostedtoolcache/CodeQL
          docker image prune --all --force
          df -h .

      - uses: actions/checkout@v4
        with:
          persist-credentials: false

      # .ci/run installs packages only when it runs as root.
      - name: Install test tools
        run: sudo apt-get update && sudo apt-get install -y --no-install-recommends age strace

      - uses: actions/cache@v4
        with:
          path: ~/.cache/obelysk-ci
          key: obelysk-ci-${{ runner.os }}-${{ runner.arch }}-${{ github.sha }}
          restore-keys: obelysk-ci-${{ runner.os }}-${{ runner.arch }}-

      - run: .ci/run
