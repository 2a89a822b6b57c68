"""Builds the benchmark's three descriptions of an entry: system.yaml, claim.yaml and properties.yaml.

The benchmark accepts only what our documents state at the pinned commit. So every claim here is a quotation, which is looked
up in its document, and building fails if a document no longer has it.
"""

import re
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final, TypedDict

from adapter import CONTRACT, PROFILE, SECURITY_LEVELS, WORKLOADS, Configuration

Document = dict[str, Any]

ROOT: Final = Path(__file__).resolve().parent.parent.parent
# The benchmark's workflow pushes each image here, under the entry's name.
IMAGE_REGISTRY: Final = "ghcr.io/ai-verification-observatory"
# Options with which a proof would state less than "this is the committed model's greedy reply to this prompt".
FORBIDDEN_FLAGS: Final = [
    "--accept-low-fidelity",
    "--format",
    "--hide",
    "--sampled",
    "--scored",
    "--temperature",
    "--tolerance",
    "--top-k",
    "--top-p",
]
# Limit of `commit` and of `prove`: several times the estimate for Llama 3.1 8B on the profile's 15 CPUs.
TIMEOUT_S: Final = 5400

SOUNDNESS: Final = "docs/specification/soundness.md"
ZERO_KNOWLEDGE: Final = "docs/specification/zero-knowledge.md"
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
    "hides": (HIDDEN, "With `--hidden`, proofs are zero-knowledge."),
    "visible": (
        HIDDEN,
        "A verifier learns the texts, the model's dimensions and about ten scale factors per layer, but no weight, bias or "
        "activation.",
    ),
    "rollback": (HIDDEN, "**a rollback to a machine or volume snapshot goes unnoticed**, and the extra proofs can leak weights."),
    "fitted": (ZERO_KNOWLEDGE, "about ten small numbers per layer, fitted to its weights"),
    "theorem": (ZERO_KNOWLEDGE, "produces roots, proofs and links that a reader cannot distinguish from real ones"),
    "hiding tests": (ZERO_KNOWLEDGE, "Each attack has a control: it succeeds without the protection, or the honest case passes."),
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
        visibility = "hidden" if self.configuration.hidden else "public"
        return {
            "schema": schema,
            "system": self.name,
            "configuration": f"{visibility}-weights-{self.configuration.security}-bits",
            "upstream": {"repo": self.repository, "commit": self.commit},
        }


def system(entry: Entry) -> Document:
    """Returns system.yaml, which tells the benchmark how to run the entry."""
    return {
        "schema": "system/1",
        "name": entry.name,
        "kind": "prover",
        "contract": CONTRACT,
        "upstream": {"repo": entry.repository, "url": f"https://github.com/{entry.repository}", "commit": entry.commit},
        "maintainers": [{"handle": entry.maintainer.handle, "organisation": entry.maintainer.organisation}],
        "image": {"repository": f"{IMAGE_REGISTRY}/{entry.name}", "digest": entry.image_digest},
        "workloads": WORKLOADS,
        "profile": PROFILE,
        "deterministic_proofs": not entry.configuration.hidden,
        "incremental_proofs": True,
        "proofs": {
            "granularity": "request",
            "tokens_covered": "prompt_plus_output",
            "steady_boundary": "first_proof",
            "steady_approximate": False,
            "verify_reads": "all",
        },
        "forbidden_flags": FORBIDDEN_FLAGS,
        "timeouts_s": {"commit": TIMEOUT_S, "prove": TIMEOUT_S},
    }


def claim(entry: Entry) -> Document:
    """Returns claim.yaml, which says what an accepted proof means."""
    hidden = entry.configuration.hidden
    level = f"{entry.configuration.security} bits"
    assumptions = ["random oracle", "registrar", "no audit", *(["rollback"] if hidden else [])]
    residual = ["float model", "prefix"]
    if hidden:
        hiding = {"hidden": entry.text("hides"), "not_hidden": entry.text("visible"), "status": "proved_and_tested"}
    else:
        hiding = {"hidden": "Nothing.", "not_hidden": entry.text("leaks"), "status": "neither"}
    sources = {
        "relation": "statement",
        "security.notion": "normative",
        "security.level": level,
        "security.level.argument": "bound",
        "security.model": "random oracle",
        "security.setup": "setup",
        "zero_knowledge": "theorem" if hidden else "leaks",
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
        "zero_knowledge": {"claimed": hidden, **hiding},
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
    hiding = {"protocol": entry.fact("paper", "theorem"), "prover_run": entry.fact("tested", "hiding tests")}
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
            "zero_knowledge": silent | hiding if entry.configuration.hidden else silent,
            "completeness": silent,
        },
    }


def hiding(entry: Entry) -> Document:
    """Returns the facts about what proofs reveal of the weights."""
    common = {"verifier_gets_weights": entry.fact(False, "no weights")}
    if not entry.configuration.hidden:
        unproved = {"proof": entry.fact("none"), "programs": entry.fact("not_stated"), "visible_listed": entry.fact(False)}
        return {"stated": entry.fact(False, "leaks"), **common, **unproved, "visible": []}
    return {
        "stated": entry.fact(True, "hides"),
        **common,
        "proof": entry.fact("protocol", "theorem"),
        "programs": entry.fact("stated", "hides"),
        "visible_listed": entry.fact(True, "visible"),
        "visible": [
            {"item": "The prompt and the reply.", "tag": "statement_io", "quotes": [entry.quote("visible")]},
            {"item": "The model's dimensions.", "tag": "shape", "quotes": [entry.quote("visible")]},
            {"item": "About ten scale factors per layer.", "tag": "fitted_to_weights", "quotes": [entry.quote("fitted")]},
        ],
    }


def properties(entry: Entry) -> Document:
    """Returns properties.yaml, from which the benchmark computes the entry's marks."""
    trust = {"rests_on": entry.fact("transparent", "setup"), "publicly_checkable": entry.fact(True, "public check")}
    return entry.header("properties/2") | {
        "read": entry.date,
        "petals": {
            "unforgeable": {"sources_read": [SOUNDNESS, MANUAL], "bound": bound(entry)},
            "machine_checked": {"sources_read": [SOUNDNESS, ZERO_KNOWLEDGE], "formal": formal(entry)},
            "weights_hidden": {"sources_read": [HIDDEN, ZERO_KNOWLEDGE], "hiding": hiding(entry)},
            "no_trusted_party": {"sources_read": [SOUNDNESS], "trust": trust},
        },
    }
