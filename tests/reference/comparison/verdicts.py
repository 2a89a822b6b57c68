"""Runs either verifier, and puts its verdict into a common form."""

import json
import subprocess
from collections.abc import Callable
from dataclasses import dataclass, field
from enum import StrEnum
from pathlib import Path
from tempfile import TemporaryDirectory

import numpy as np
from verifier.compressed.verify import verify_compressed
from verifier.constraints.layout import Layout
from verifier.continued.link import is_continued
from verifier.decoder.build import build_circuit
from verifier.inputs.header import read_header
from verifier.inputs.ranges import check_ranges
from verifier.inputs.reader import Reader
from verifier.inputs.registration import read_registration
from verifier.inputs.rows import lay_out_rows
from verifier.inputs.segments import divide
from verifier.outcomes import BadCheckpoint, BadKeyList, BadRegistration, NeedsCheckpoint, Rejected, Unsupported
from verifier.padded.key_list import KeyList
from verifier.token_lists.results import SequenceResult, TokenResult, result_of
from verifier.verify import verify

# Far more than any case needs, even on a busy machine.
TIMEOUT_SECONDS = 120
# Real numbers are compared to this many decimals.
DECIMALS = 6
SAVED_CHECKPOINT = "saved.obc"

# Only the validity of a proof is compared.
ALLOW = "--allow=unchecked_weights,unchecked_scale,unchecked_files,unchecked_end,hidden_prompt"
Report = dict[str, object]  # with the keys of `obelysk verify --json` and of the example `verify_lists`


class Outcome(StrEnum):
    VALID = "valid"
    REJECTED = "rejected"
    BAD_REGISTRATION = "bad registration"
    BAD_CHECKPOINT = "bad checkpoint"
    BAD_KEY_LIST = "bad key list"
    NEEDS_CHECKPOINT = "needs checkpoint"
    UNSUPPORTED = "unsupported"

    @property
    def by_exit_code(self) -> "Outcome":
        """The outcome that `run` reads from the command's exit code, which has fewer of them."""
        return {Outcome.BAD_CHECKPOINT: Outcome.BAD_REGISTRATION, Outcome.NEEDS_CHECKPOINT: Outcome.REJECTED}.get(self, self)


@dataclass(frozen=True)
class Verdict:
    outcome: Outcome
    reason: str = ""
    proved: Report = field(default_factory=dict)

    def confirms(self, other: "Verdict") -> bool:
        """Returns whether this verdict has the other's outcome, and everything that the other reports."""
        return self.outcome is other.outcome and all(self.proved[key] == value for key, value in other.proved.items())


def reference_verdict(check: Callable[[], Report]) -> Verdict:
    try:
        return Verdict(Outcome.VALID, proved=rounded(json.dumps(check())))
    except Rejected as error:
        return Verdict(Outcome.REJECTED, str(error))
    except BadRegistration as error:
        return Verdict(Outcome.BAD_REGISTRATION, str(error))
    except BadCheckpoint as error:
        return Verdict(Outcome.BAD_CHECKPOINT, str(error))
    except BadKeyList as error:
        return Verdict(Outcome.BAD_KEY_LIST, str(error))
    except NeedsCheckpoint as error:
        return Verdict(Outcome.NEEDS_CHECKPOINT, str(error))
    except Unsupported as error:
        return Verdict(Outcome.UNSUPPORTED, str(error))


def check_proof(registration: bytes, proof: bytes, checkpoints: tuple[bytes, ...]) -> Report:
    valid = verify(registration, proof, checkpoints)
    samplings = (sequence.sampling for sequence in valid.sequences)
    return {
        "model_id": valid.model_id.hex(),
        "digest": valid.digest.hex(),
        "ids": [token for sequence in valid.sequences for token in sequence.prompt + sequence.completion],
        "sequences": [[len(sequence.prompt), len(sequence.completion)] for sequence in valid.sequences],
        "sampling": [{"temperature": s.temperature_thousandths / 1000, "seed": s.seed} if s else None for s in samplings],
        "security_bits": valid.security_bits,
        "lists": list(map(sequence_report, valid.sequences)),
        "checkpoint": valid.checkpoint.id.hex() if valid.checkpoint else None,
        "checkpoint_file": valid.checkpoint.encode().hex() if valid.checkpoint else None,
        "inherited_tokens": valid.inherited_tokens,
    }


def check_compressed(registration: bytes, proof: bytes, key: int | KeyList) -> Report:
    """The command does not print an encoder's output values, but the digest depends on them."""
    valid = verify_compressed(registration, proof, key)
    return {
        "model_id": valid.model_id.hex(),
        "digest": valid.digest.hex(),
        "ids": valid.ids,
        "sequences": valid.sequences,
        "key": valid.key,
    }


def check_inputs(registration_file: bytes, proof: bytes, *, with_circuits: bool) -> Report:
    """Checks the registration and the statement. Building the circuits adds checks of the registration, but is slow."""
    registration = read_registration(Reader(registration_file, BadRegistration))
    model = registration.model
    check_ranges(registration)
    header = read_header(Reader(proof, Rejected), registration)
    sequences = header.sequences
    if with_circuits:
        rows = lay_out_rows(model, sequences, format_4=registration.several_groups, padding=header.padding)
        for group in divide(registration, rows):
            for span in group:
                Layout(build_circuit(model, rows, span))
    return {"lists": [sequence_report(result_of(model, sequence)) for sequence in sequences]}


def sequence_report(sequence: SequenceResult) -> Report:
    def token_report(token: TokenResult) -> Report:
        words = None
        if token.mask:
            words = np.trim_zeros(np.frombuffer(token.mask + bytes(-len(token.mask) % 4), "<u4"), "b").tolist()
        return {"choice": token.choice, "gap": token.gap, "logprob": token.logprob, "mask": words}

    limits = sequence.truncation
    return {
        "truncation": [limits.top_k, limits.top_p_millionths / 10**6] if limits else None,
        "tokens": list(map(token_report, sequence.tokens)),
    }


def rounded(text: str) -> Report:
    report: Report = json.loads(text, parse_float=lambda number: round(float(number), DECIMALS))
    return report


def command_verdict(obelysk: Path, registration: bytes, proof: bytes, checkpoints: tuple[bytes, ...]) -> Verdict:
    # `--sampled` admits any seed, so that only validity decides.
    arguments = ["verify", "proof.obk", "--model", "./registered.obr", "--sampled", ALLOW, "--json", "--home", "home"]
    keys: tuple[str, ...] = ("model_id", "digest", "ids", "sequences", "sampling", "security_bits")
    files = {f"{i}.obc": checkpoint for i, checkpoint in enumerate(checkpoints)}
    for name in files:
        arguments += ["--checkpoint", name]
    if is_continued(proof):
        arguments += ["--save-checkpoint", SAVED_CHECKPOINT]
        keys += ("checkpoint", "checkpoint_file", "inherited_tokens")
    return run(obelysk, arguments, registration, proof, keys, files)


def compressed_verdict(obelysk: Path, registration: bytes, proof: bytes, key: int, *, is_sampled: bool) -> Verdict:
    # The command refuses `--sampled` for an encoder.
    policy = ["--sampled"] if is_sampled else []
    arguments = ["verify", "proof.obk", "--model", "./registered.obr", "--key", hex(key), ALLOW, "--json", "--home", "home"]
    return run(obelysk, [*arguments, *policy], registration, proof, ("model_id", "digest", "ids", "sequences", "key"))


def example_verdict(obelysk: Path, registration: bytes, proof: bytes, *, only_inputs: bool) -> Verdict:
    """Asks the same verifier without the command's policy, which refuses masks, adjusted answers and most gaps."""
    arguments = ["registered.obr", "proof.obk", *(["--statement"] if only_inputs else [])]
    keys = ("lists",) if only_inputs else ("lists", "digest", "security_bits")
    return run(obelysk.parent / "examples" / "verify_lists", arguments, registration, proof, keys)


def run(
    program: Path,
    arguments: list[str],
    registration: bytes,
    proof: bytes,
    keys: tuple[str, ...],
    other_files: dict[str, bytes] | None = None,
) -> Verdict:
    with TemporaryDirectory() as name:
        folder = Path(name)
        (folder / "registered.obr").write_bytes(registration)
        (folder / "proof.obk").write_bytes(proof)
        for file_name, data in (other_files or {}).items():
            (folder / file_name).write_bytes(data)
        result = subprocess.run(
            [program.resolve(), *arguments], cwd=folder, capture_output=True, text=True, timeout=TIMEOUT_SECONDS, check=False
        )
        saved = folder / SAVED_CHECKPOINT
        written = {"checkpoint_file": saved.read_bytes().hex() if saved.exists() else None}
    match result.returncode:
        case 0:
            report = rounded(result.stdout) | written
            return Verdict(Outcome.VALID, proved={key: report[key] for key in keys})
        case 1:
            return Verdict(Outcome.REJECTED, json.loads(result.stdout)["reason"] if result.stdout else result.stderr.strip())
        case 2:
            return Verdict(Outcome.BAD_REGISTRATION, result.stderr.strip())
        case code:
            raise RuntimeError(f"{program.name} exited with {code}: {result.stderr}")
