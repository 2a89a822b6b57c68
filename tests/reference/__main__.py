"""Verifies a proof and prints what it states. Exit codes: 0 valid, 1 rejected, 2 bad usage or files, 3 unsupported."""

import argparse
import json
import sys
from dataclasses import asdict
from pathlib import Path

from verifier.outcomes import BadRegistration, Rejected, Unsupported
from verifier.verify import verify


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("registration", type=Path, help="a model's registered.obr")
    parser.add_argument("proof", type=Path, help="a proof file")
    arguments = parser.parse_args()
    try:
        valid = verify(arguments.registration.read_bytes(), arguments.proof.read_bytes())
    except Rejected as error:
        return fail(1, f"rejected: {error}")
    except OSError as error:
        return fail(2, f"cannot read a file: {error}")
    except BadRegistration as error:
        return fail(2, f"bad registration: {error}")
    except Unsupported as error:
        return fail(3, f"unsupported: this verifier does not cover {error}. Use `obelysk verify`.")
    print(json.dumps(asdict(valid), default=bytes.hex))
    return 0


def fail(code: int, message: str) -> int:
    print(message, file=sys.stderr)
    return code


if __name__ == "__main__":
    sys.exit(main())
