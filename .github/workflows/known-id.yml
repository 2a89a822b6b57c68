# Registers a preset twice, and attaches the patch that ships its id. See CONTRIBUTING.md, "The release check".
name: Known id

on:
  workflow_dispatch:
    inputs:
      preset:
        description: The name of a file in configs/models, without .toml
        required: true

permissions:
  contents: read

jobs:
  add:
    runs-on: ubuntu-24.04
    timeout-minutes: 360
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: ./.github/actions/setup
      - run: configs/known/add "$PRESET"
        env:
          PRESET: ${{ inputs.preset }}
      - run: git diff --binary >"$RUNNER_TEMP/known-id.patch"
      - uses: actions/upload-artifact@v4
        with:
          name: known-id
          path: ${{ runner.temp }}/known-id.patch
