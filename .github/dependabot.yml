version: 2
updates:
  # Compatible updates come as one pull request, because each runs the whole CI.
  - package-ecosystem: cargo
    directory: /
    schedule:
      interval: monthly
    commit-message:
      prefix: "[workspace]"
    groups:
      compatible:
        update-types: [minor, patch]
    # Cargo.toml pins these or says why they are held, so they are updated by hand.
    ignore:
      - dependency-name: anamnesis
      - dependency-name: cudarc
      - dependency-name: stwo
      - dependency-name: tokenizers
      - dependency-name: prometheus-client
        versions: [">=0.26"]
      - dependency-name: smallvec
        versions: [">=2"]
      - dependency-name: toml
        versions: [">=0.10"]

  - package-ecosystem: github-actions
    directories: [/, /.github/actions/setup]
    schedule:
      interval: monthly
    commit-message:
      prefix: "[ci]"
    groups:
      actions:
        patterns: ["*"]

  # The tests pin real clients, and must follow the versions that users have.
  - package-ecosystem: pip
    directories: [/tests/agents, /tests/clients, /protocol/bindings/tests]
    schedule:
      interval: monthly
    commit-message:
      prefix: "[tests]"
    groups:
      python-clients:
        patterns: ["*"]

  - package-ecosystem: npm
    directories: [/tests/agents, /tests/clients]
    schedule:
      interval: monthly
    commit-message:
      prefix: "[tests]"
    groups:
      node-clients:
        patterns: ["*"]
