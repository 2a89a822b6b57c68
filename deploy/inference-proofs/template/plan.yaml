# A null is unknown until the probe has run, or is for the benchmark's maintainers to decide.
schema: plan/1
system: "@NAME@"
kind: prover
standard: null
identity:
  upstream: {repository: "https://github.com/@REPOSITORY@", commit: "@COMMIT@"}
  image: "@IMAGE@"
  model: "@MODEL@"
  shape: "@WORKLOAD@"
setup_deterministic: true
voids:
  image: Another base image voids all sessions and controls.
  adapter: Other arguments of obelysk void the results of that call. Other edits void nothing.
  harness: Nothing.
configuration:
  - choice: device
    offered: a GPU or the CPU
    taken: "@DEVICE_OPTIONS@"
    why: The machine has a GPU, and upstream advises against a fallback to the CPU in measurements.
    source: https://github.com/@REPOSITORY@/blob/@COMMIT@/docs/guides/gpus.md
  - choice: registration
    offered: 100, 110 or 128 bits of security, hidden weights, and other numbers of layer groups
    taken: "@SECURITY@ bits, and otherwise the defaults"
    why: Users get these defaults, with 100 bits.
    source: https://github.com/@REPOSITORY@/blob/@COMMIT@/docs/guides/models.md
profiles: {run: prover-h200-hosted, verify: verifier-cpu-hosted, probe: [prover-h200-hosted]}
generation: {how: marks, phase: null, upstream_line: null}
figures:
  "1": {command: "generate, then prove for each request", field: "run.json#/events", evidence: null}
  "2": {command: generate, field: "run.json#/marks", evidence: {test: "@TESTS@::test_replies_are_generated_between_the_marks_and_then_proved"}}
  "3": {command: prove, field: "board.json, proving_seconds_per_reply", evidence: null}
  "4": {command: derived from 1 and 9, field: "board.json, total_multiple", evidence: null}
  "5": {command: derived from 3 and 9, field: "board.json, proving_multiple", evidence: null}
  "6": {command: one request in each prove, field: "workloads/@WORKLOAD@.yaml#/shape/batch_size", evidence: {test: "@TESTS@::test_replies_are_generated_between_the_marks_and_then_proved"}}
  "7": {command: "model register, model show", field: "run.json#/events", evidence: null}
  "8": {command: derived from 1 and 7, field: "board.json, one_time_mark_replies", evidence: null}
  "9": {command: not a call of obelysk, field: the model's baseline, evidence: null}
  "10": {command: derived from 1, field: "board.json, proved_tokens_per_second", evidence: null}
  "11": {command: derived from 9, field: the model's baseline, evidence: null}
  "12": {command: "generate, prove", field: "run.json#/metrics", evidence: null}
  "13": {command: verify, field: "reverify/reverify.json#/proofs", evidence: null}
  "14": {command: prove, field: "run.json#/metrics/proof_bytes_per_request", evidence: null}
  "16": {command: generate, field: "board.json, top_token", evidence: null}
  "17": {command: see checks, field: "board.json, checks", evidence: null}
  "18": {command: quoted, field: "properties.yaml#/petals", evidence: null}
  "19": {command: quoted, field: "claim.yaml#/security/level", evidence: null}
  "20": {command: quoted, field: "claim.yaml#/precision", evidence: null}
checks:
  RUN: {command: "model register, generate, prove", field: "run.json#/status", evidence: null}
  MODEL: {command: "model quantise, model register, generate, prove, verify", field: "controls.json, C3 and P1", evidence: null}
  PROMPT: {command: verify --prompt-ids, field: "controls.json, C2", evidence: null}
  REPLY: {command: verify --completion-ids, field: "controls.json, C1", evidence: null}
  VERIFY: {command: verify --model registered.obr, field: reverify/verify-trace, evidence: null}
  FIDELITY: {command: generate, field: "board.json, checks", evidence: null}
# These limits only stop a hung probe, and come from no measurement. Each must be at least three times the probe's time.
time_limits_s:
  prover-h200-hosted: {info: 60, setup: 60, commit: 5400, prove: 5400, verify: 600, perturb: 5400, mutate_reply: 60}
  verifier-cpu-hosted: {verify: 600, mutate_reply: 60}
campaign: {release: null, in_flight: null, bucket_quota_bytes: null, platform_max_timeout_s: null, round_trip: null, anonymous_pull: null}
jobs:
  - id: probe
    computes: One request on the GPU, and the commitment to the changed weights with its trials.
    mode: run
    args: ["@NAME@", "@WORKLOAD@:1:level=L1:session=1:probe:perturbed:controls:keep-proofs"]
    flavor: h200
    profile: prover-h200-hosted
    image: "@IMAGE@"
    timeout_s: null
    estimate_s: null
    saves_partial: true
    counted: false
    probe: true
    expected_bytes: null
    repeats: no stored work
