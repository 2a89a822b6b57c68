name: GPU report
description: You ran Obelysk on a real GPU. Reports that pass are as useful as those that fail.
body:
  - type: input
    id: machine
    attributes:
      label: Machine
      description: The GPUs and their number, and the cloud if it is rented.
      placeholder: 8 H100 SXM on RunPod
    validations:
      required: true
  - type: textarea
    id: gpu-report
    attributes:
      label: GPU report
      description: >-
        Run `obelysk node doctor --device cuda:all --full`, and attach `obelysk-gpu-report.json`.
        The file names neither you nor the machine.
    validations:
      required: true
  - type: textarea
    id: machine-report
    attributes:
      label: Measured times
      description: >-
        If you can, also run `obelysk bench machine`, and attach `machine-report.json`.
        Its warnings may name your folders.
