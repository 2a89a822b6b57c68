name: Bug
description: A command or library does not do what the manual says.
body:
  - type: markdown
    attributes:
      value: >-
        Report vulnerabilities privately, as SECURITY.md describes. That includes a false proof that is accepted.
        Remove keys, tokens and private prompts from what you paste.
  - type: textarea
    id: problem
    attributes:
      label: What happened
      description: The command or code, its output, and what you expected. Name the model.
    validations:
      required: true
  - type: input
    id: version
    attributes:
      label: Version and system
      description: The output of `obelysk --version` or the package's version, how you installed it, and your operating system.
    validations:
      required: true
  - type: textarea
    id: gpu-report
    attributes:
      label: GPU report
      description: >-
        If a GPU is involved, run `obelysk node doctor --device cuda:all --full`, and attach `obelysk-gpu-report.json`.
        The file names neither you nor the machine.
