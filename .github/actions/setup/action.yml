name: Set up the runner
description: Frees disk space, and installs the tools that .ci and deploy need.

runs:
  using: composite
  steps:
    - uses: mamba-org/setup-micromamba@v2
      with:
        init-shell: none
    - uses: actions/setup-node@v4
      with:
        node-version: 26
    - run: .github/actions/setup/prepare
      shell: bash
