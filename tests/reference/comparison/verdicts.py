"""Runs either verifier, and puts its verdict into a common form."""

import json
import subprocess
from dataclasses import dataclass, field
from enum import StrEnum
from pathlib import Path
from tempfile import TemporaryDirectory

from verifier.outcomes import BadRegistration, Rejected, Unsupported
from verifier.verify import verify

# Far more than any case needs, even on a busy machine.
TIMEOUT_SECONDS = 120


class Outcome(StrEnum):
    VALID = "valid"
    REJECTED = "rejected"
    BAD_REGISTRATION = "bad registration"
    UNSUPPORTED = "unsupported"


@dataclass(frozen=True)
class Verdict:
    outcome: Outcome
    reason: str = field(default="", compare=False)
    proved: dict[str, object] = field(default_factory=dict)  # with the keys of `obelysk verify --json`


def reference_verdict(registration: bytes, proof: bytes) -> Verdict:
    try:
        valid = verify(registration, proof)
    except Rejected as error:
        return Verdict(Outcome.REJECTED, str(error))
    except BadRegistration as error:
        return Verdict(Outcome.BAD_REGISTRATION, str(error))
    except Unsupported as error:
        return Verdict(Outcome.UNSUPPORTED, str(error))
    samplings = (sequence.sampling for sequence in valid.sequences)
    proved = {
        "model_id": valid.model_id.hex(),
        "digest": valid.digest.hex(),
        "ids": [token for sequence in valid.sequences for token in sequence.prompt + sequence.completion],
        "sequences": [[len(sequence.prompt), len(sequence.completion)] for sequence in valid.sequences],
        "sampling": [{"temperature": s.temperature_thousandths / 1000, "seed": s.seed} if s else None for s in samplings],
        "security_bits": round(valid.security_bits, 6),
    }
    return Verdict(Outcome.VALID, proved=proved)


def binary_verdict(obelysk: Path, registration: bytes, proof: bytes) -> Verdict:
    with TemporaryDirectory() as name:
        folder = Path(name)
        (folder / "registered.obr").write_bytes(registration)
        (folder / "proof.obk").write_bytes(proof)
        # `--sampled` admits any seed, so that only validity decides.
        arguments = ["verify", "proof.obk", "--model", "./registered.obr", "--sampled", "--json", "--home", "home"]
        result = subprocess.run(
            [obelysk.resolve(), *arguments], cwd=folder, capture_output=True, text=True, timeout=TIMEOUT_SECONDS, check=False
        )
    match result.returncode:
        case 0:
            report = json.loads(result.stdout)
            proved = {key: report[key] for key in ("model_id", "digest", "ids", "sequences", "sampling")}
            return Verdict(Outcome.VALID, proved=proved | {"security_bits": round(report["security_bits"], 6)})
        case 1:
            return Verdict(Outcome.REJECTED, json.loads(result.stdout)["reason"])
        case 2:
            return Verdict(Outcome.BAD_REGISTRATION, result.stderr.strip())
        case code:
            raise RuntimeError(f"obelysk exited with {code}: {result.stderr}")
