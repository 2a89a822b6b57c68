# Builds and tests every package. For a tag, it then publishes to each destination whose secret exists.
# Started by hand on a branch, it is a rehearsal that publishes nothing. See CONTRIBUTING.md, "Releasing".
name: Release

on:
  push:
    tags: ["v*"]
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}

env:
  CI: "true"
  OBELYSK_REPOSITORY: ${{ github.server_url }}/${{ github.repository }}

jobs:
  build:
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: ./.github/actions/setup
      # Making and testing the images needs root.
      - run: sudo --preserve-env env "PATH=$PATH" "HOME=$HOME" deploy/release ${TAG:+--tag "$TAG"}
        env:
          TAG: ${{ github.ref_type == 'tag' && github.ref_name || '' }}
      - run: sudo --preserve-env env "PATH=$PATH" "HOME=$HOME" "OBELYSK_RELEASE=$PWD/target/dist" .ci/long installs
      - uses: actions/upload-artifact@v4
        with:
          name: dist
          path: target/dist
          compression-level: 0
          retention-days: 7

  # A job of its own, so that no dependency's build script runs beside the secrets.
  publish:
    if: github.ref_type == 'tag'
    needs: build
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    permissions:
      contents: write
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: actions/download-artifact@v4
        with:
          name: dist
          path: target/dist
      # The runner has gh, npm and skopeo.
      - run: pipx install twine==7.0.0
      - run: deploy/publish target/dist
        env:
          GH_TOKEN: ${{ github.token }}
          REGISTRY: ${{ vars.REGISTRY || format('ghcr.io/{0}', github.repository_owner) }}
          REGISTRY_USER: ${{ vars.REGISTRY_USER || github.repository_owner }}
          REGISTRY_PASSWORD: ${{ secrets.REGISTRY_PASSWORD }}
          PYPI_TOKEN: ${{ secrets.PYPI_TOKEN }}
          NPM_TOKEN: ${{ secrets.NPM_TOKEN }}
