"""Builds the benchmark's descriptions of an entry: system.yaml, claim.yaml and properties.yaml.

The benchmark accepts only what our documents state at the pinned commit. So every claim here is a quotation, which is looked
up in its document, and building fails if a document no longer has it.
"""

import re
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final, TypedDict

from adapter import CONTRACT, DEFAULT_WORKLOAD, PROFILE, SECURITY_LEVELS, Configuration

Document = dict[str, Any]

ROOT: Final = Path(__file__).resolve().parent.parent.parent
# The benchmark's workflow pushes each image here, under the entry's name.
IMAGE_REGISTRY: Final = "ghcr.io/openlabaiverification"
# The workload of each model that an entry can run, by the benchmark's name for the model.
WORKLOADS: Final = {"gpt-2": DEFAULT_WORKLOAD, "llama-3.1-8b": "l1-l31-8b-p512-o512"}
# Options with which a proof would state less than "this is the committed model's greedy reply to this prompt".
FORBIDDEN_FLAGS: Final = [
    "--accept-low-fidelity",
    "--allow-wraparound",
    "--format",
    "--hide",
    "--sampled",
    "--scored",
    "--temperature",
    "--tolerance",
    "--top-k",
    "--top-p",
]

SOUNDNESS: Final = "docs/specification/soundness.md"
QUANTISATION: Final = "docs/specification/quantisation.md"
HIDDEN: Final = "docs/guides/hidden.md"
MANUAL: Final = "deploy/inference-proofs/README.md"

# Each passage is a document and a text in it. Line breaks do not matter.
PASSAGES: Final = {
    "statement": (
        SOUNDNESS,
        "For each k, `c_k` is the smallest index of the largest logit that the integer model registered > under this id gives",
    ),
    "bound": (SOUNDNESS, "Any prover makes this verifier accept a proof of a false statement with probability at most"),
    "entry's bound": (
        MANUAL,
        "for one proof of an entry and any prover, `obelysk verify` accepts a false reply with at most this probability, where "
        "`Q` counts the hashes of prover and verifier:",
    ),
    **{f"{bits} bits": (MANUAL, f"| {bits} bits | `Q·2^-{bits}` |") for bits in SECURITY_LEVELS},
    "conditions": (
        MANUAL,
        "The adapter's `commit` fails unless the registration guarantees one answer per prompt, and has the entry's level at the "
        "workload's length.",
    ),
    "normative": (SOUNDNESS, "They are normative: `protocol/src/verifier` must agree with them."),
    "random oracle": (SOUNDNESS, "is a random oracle in transcript, grinding and Merkle trees."),
    "no conjecture": (SOUNDNESS, "Section 5 uses no conjecture about codes."),
    "setup": (SOUNDNESS, "**There is no trusted setup**: no step produces a secret on which soundness rests."),
    "public check": (SOUNDNESS, "Anyone who has the registration can check a proof."),
    "registration": (
        SOUNDNESS,
        "A registration consists of the descriptor, the commitment to the weights, the security parameters and the digest of a "
        "manifest; the model id is its hash.",
    ),
    "registrar": (SOUNDNESS, "A model id is only as trustworthy as its *registrar*, who registered it."),
    "one answer": (SOUNDNESS, "an input then has at most one answer, whatever field elements the registered rows hold."),
    "prefix": (SOUNDNESS, "That a completion has ended. It is a **prefix** of the model's output"),
    "float model": (
        SOUNDNESS,
        "That the integer model is close to a float model (measured, not proved), or where its weights come from.",
    ),
    "smt": (SOUNDNESS, "`tests/smt` proves with z3, on equations exported from the circuit builder, that every gadget"),
    "smt limits": (SOUNDNESS, "It does not show that the witness is the intended value"),
    "forging": (SOUNDNESS, "A forging test runs a prover that cheats in exactly one place."),
    "segments": ("docs/guides/concepts.md", "The model is split into *segments*: the embedding, each layer, and the head."),
    "no weights": ("docs/guides/concepts.md", "From the proof and the registration alone, the verifier returns a *verdict*"),
    "no audit": ("README.md", "The protocol and the code have had no external security audit."),
    "leaks": (HIDDEN, "An ordinary proof leaks information about the weights."),
    "weights": (QUANTISATION, "`w = w_0 + 2^8·w_1`, two int8 digits, |w| ≤ 32,639, with one scale per matrix."),
    "integers": (SOUNDNESS, '"Run" and "gives" refer to the integer function of'),
    "bits": (MANUAL, "An entry's weights are 16-bit integers."),
}


class EntryError(Exception):
    """The entry cannot be written."""


class Quote(TypedDict):
    """A passage, and the link to its lines at the pinned commit."""

    text: str
    url: str


@dataclass(frozen=True)
class Maintainer:
    """Who answers for the entry."""

    handle: str
    organisation: str


@dataclass(frozen=True)
class Entry:
    """One row of the benchmark: a configuration, and the pins of what it is built from."""

    name: str
    model: str
    configuration: Configuration
    maintainer: Maintainer
    repository: str
    commit: str
    # The day on which the documents were read, as YYYY-MM-DD.
    date: str
    source_digest: str
    base_digest: str
    # Unknown until the benchmark has built the image.
    image_digest: str | None

    @property
    def workload(self) -> str:
        """The benchmark's name for the model and the size of a request."""
        return WORKLOADS[self.model]

    @property
    def image(self) -> str:
        """The image's full reference."""
        return f"{IMAGE_REGISTRY}/{self.name}@{self.image_digest}"

    def quote(self, passage: str) -> Quote:
        """Finds one of PASSAGES in its document."""
        path, text = PASSAGES[passage]
        document = (ROOT / path).read_text(encoding="utf-8")
        found = re.search(r"\s+".join(map(re.escape, text.split())), document)
        if found is None:
            raise EntryError(
                f'{path} no longer says "{text}": update the passage `{passage}` in deploy/inference-proofs/cards.py'
            )
        first, last = (document.count("\n", 0, at) + 1 for at in found.span())
        return Quote(text=text, url=f"https://github.com/{self.repository}/blob/{self.commit}/{path}#L{first}-L{last}")

    def text(self, *passages: str) -> str:
        """Returns passages in quotation marks, without the marker of a block quote."""
        return " ".join(f'"{self.quote(passage)["text"].replace(" > ", " ")}"' for passage in passages)

    def fact(self, value: object, *passages: str, note: str | None = None) -> Document:
        """Returns a value with the passages that support it. A note marks a reading that they do not state in those words."""
        return {"value": value, "quotes": [self.quote(passage) for passage in passages]} | ({"note": note} if note else {})

    def header(self, schema: str) -> Document:
        """Returns the fields with which claim.yaml and properties.yaml begin."""
        return {
            "schema": schema,
            "system": self.name,
            "configuration": f"public-weights-{self.configuration.security}-bits",
            "upstream": {"repo": self.repository, "commit": self.commit},
        }


def system(entry: Entry) -> Document:
    """Returns system.yaml, which tells the benchmark how to run the entry."""
    image = {"repository": f"{IMAGE_REGISTRY}/{entry.name}", "digest": entry.image_digest}
    return {
        "schema": "system/1",
        "name": entry.name,
        "kind": "prover",
        "contract": CONTRACT,
        "upstream": {"repo": entry.repository, "url": f"https://github.com/{entry.repository}", "commit": entry.commit},
        "maintainers": [{"handle": entry.maintainer.handle, "organisation": entry.maintainer.organisation}],
        "image": image,
        "base": image,
        "workloads": [entry.workload],
        "profile": PROFILE,
        "deterministic_proofs": True,
        "incremental_proofs": True,
        "proofs": {"granularity": "request", "tokens_covered": "prompt_plus_output", "verify_reads": "all"},
        "forbidden_flags": FORBIDDEN_FLAGS,
    }


def claim(entry: Entry) -> Document:
    """Returns claim.yaml, which says what an accepted proof means."""
    level = f"{entry.configuration.security} bits"
    assumptions = ["random oracle", "registrar", "no audit"]
    residual = ["float model", "prefix"]
    precision = entry.quote("bits")
    sources = {
        "relation": "statement",
        "security.notion": "normative",
        "security.level": level,
        "security.level.argument": "bound",
        "security.model": "random oracle",
        "security.setup": "setup",
        "zero_knowledge": "leaks",
        "assumptions": assumptions[0],
        **{f"assumptions.{at}": passage for at, passage in enumerate(assumptions) if at},
        "coverage": "statement",
        "coverage.operations": "segments",
        "binding": "registration",
        "residual": residual[0],
        **{f"residual.{at}": passage for at, passage in enumerate(residual) if at},
        "availability": "no audit",
    }
    return entry.header("claim/1") | {
        "card_version": 1,
        "claim_class": "greedy-continuation/exact-match/committed-weights",
        "relation": f"{entry.text('statement')} after the prompt and the earlier tokens of the reply c.",
        "security": {
            "notion": {"kind": "soundness", "verifier": f"`obelysk verify`. Of its specifications: {entry.text('normative')}"},
            "level": entry.text("entry's bound", level),
            "model": {"assumption": f"Blake2s-256 {entry.text('random oracle', 'no conjecture')}", "adversary": "not_stated"},
            "setup": "transparent",
        },
        "zero_knowledge": {"claimed": False, "hidden": "Nothing.", "not_hidden": entry.text("leaks"), "status": "neither"},
        "assumptions": [f"Blake2s-256 {entry.text(assumptions[0])}", *map(entry.text, assumptions[1:])],
        "coverage": {
            "phase": "both",
            "unit": "request",
            "tokens_covered": "The prompt and every token of the reply.",
            "operations": f"The whole integer model. {entry.text('segments')}",
            "policy": {"kind": "exact_match", "detail": entry.text("statement")},
        },
        "binding": {"statement": entry.text("registration")},
        "residual": [f"A proof does not state: {entry.text(passage)}" for passage in residual],
        "precision": {"bits": 16, "scope": "part", "quote": precision["text"], "source": precision["url"]},
        "availability": "research",
        "sources": {field: entry.quote(passage)["url"] for field, passage in sources.items()},
        "reviewed_by": [],
    }


def bound(entry: Entry) -> Document:
    """Returns the facts about the probability of accepting a false reply."""
    bits = entry.configuration.security
    return {
        "stated": entry.fact(True, "bound", "entry's bound"),
        "expression": entry.fact(f"Q·2^-{bits}", "entry's bound", f"{bits} bits"),
        "terms": [bits],
        "q_powers": [1],
        "basis": entry.fact("proved", "bound", "no conjecture", note="The proof is on paper, in the random-oracle model."),
        "unit": entry.fact("proof", "entry's bound"),
        "batch": entry.fact("not_said"),
        "adversary": entry.fact("any_prover", "entry's bound"),
        "parameters": entry.fact("row", "conditions"),
        "conditions_shown": entry.fact(True, "conditions", "one answer"),
        "program": entry.fact("stated", "normative", "entry's bound"),
    }


def formal(entry: Entry) -> Document:
    """Returns the facts about machine-checked proofs."""
    silent = {
        "protocol": entry.fact("not_stated"),
        "verifier_run": entry.fact("not_stated"),
        "prover_run": entry.fact("not_stated"),
    }
    limits = "Only that the circuits' gadgets have one witness, on tiny models. Nothing of the proof system is machine-checked."
    return {
        "reach": entry.fact("part", "smt", "smt limits", note=limits),
        "tool": entry.fact("z3", "smt"),
        "toolchain": entry.fact(None),
        "theorem": None,
        "theorem_url": None,
        "trusted_base": entry.fact([]),
        "axioms": [],
        "input_code_unverified": entry.fact(None),
        "scope_card": {
            "soundness": silent | {"protocol": entry.fact("paper", "bound"), "verifier_run": entry.fact("tested", "forging")},
            "zero_knowledge": silent,
            "completeness": silent,
        },
    }


def hiding(entry: Entry) -> Document:
    """Returns the facts about what proofs reveal of the weights."""
    return {
        "stated": entry.fact(False, "leaks"),
        "verifier_gets_weights": entry.fact(False, "no weights"),
        "proof": entry.fact("none"),
        "programs": entry.fact("not_stated"),
        "visible_listed": entry.fact(False),
        "visible": [],
    }


def properties(entry: Entry) -> Document:
    """Returns properties.yaml, from which the benchmark computes the entry's marks."""
    trust = {"rests_on": entry.fact("transparent", "setup"), "publicly_checkable": entry.fact(True, "public check")}
    return entry.header("properties/2") | {
        "read": entry.date,
        "level_statement": {"sources_read": [SOUNDNESS], "accept_is_model_reply": entry.fact(True, "statement", "bound")},
        "number_format": {"weights": entry.fact("integer", "weights"), "activations": entry.fact("integer", "integers")},
        "verifier_inputs": {
            "program": "obelysk verify",
            "reply": "record",
            "commit_record": ["binding.statement"],
            "request": ["relation"],
            "proof": "not stated",
            "decoding": ["coverage.policy.detail"],
            "unchecked": ["residual.0", "residual.1"],
            "architecture": "not stated",
        },
        "petals": {
            "unforgeable": {"sources_read": [SOUNDNESS, MANUAL], "bound": bound(entry)},
            "machine_checked": {"sources_read": [SOUNDNESS], "formal": formal(entry)},
            "weights_hidden": {"sources_read": [HIDDEN], "hiding": hiding(entry)},
            "no_trusted_party": {"sources_read": [SOUNDNESS], "trust": trust},
        },
    }
