"""Verifies a proof and prints what it states.

Exit codes: 0 valid, 1 rejected, 2 bad usage or files, 3 unsupported, 4 needs a checkpoint.
"""

import argparse
import json
import sys
from dataclasses import asdict
from pathlib import Path

from verifier.compressed.file import is_compressed
from verifier.compressed.key import parse_key
from verifier.compressed.verify import WrapFiles, verify_compressed
from verifier.continued.link import is_continued
from verifier.inputs.reader import Reader
from verifier.inputs.registration import read_registration
from verifier.outcomes import BadCheckpoint, BadKeyList, BadRegistration, NeedsCheckpoint, Rejected, Unsupported
from verifier.padded.key_list import read_key_list
from verifier.verify import verify
from verifier.wiring.folder import read_steps


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("registration", type=Path, help="a model's registered.obr")
    parser.add_argument("proof", type=Path, help="a proof file")
    trusted = parser.add_mutually_exclusive_group()
    trusted.add_argument("--key", type=key_argument, help="the trusted key of a compressed proof, in hexadecimal")
    trusted.add_argument(
        "--key-list", type=Path, metavar="FILE", help="the model's trusted key list, for a padded compressed proof"
    )
    parser.add_argument("--wrap", type=Path, metavar="FILE", help="also verify this wrap of the compressed proof")
    parser.add_argument("--wrap-columns", type=Path, metavar="FILE", help="also check the wrap's wiring, which this file has")
    parser.add_argument("--steps", type=Path, metavar="FOLDER", help="also check the wiring of the key's steps in this folder")
    parser.add_argument(
        "--checkpoint",
        type=Path,
        action="append",
        default=[],
        metavar="FILE",
        help="a trusted checkpoint (.obc) that the proof may continue. Can be repeated.",
    )
    parser.add_argument("--save-checkpoint", type=Path, metavar="FILE", help="write the checkpoint of a valid continued proof")
    arguments = parser.parse_args()
    if arguments.wrap_columns and not arguments.wrap:
        parser.error("--wrap-columns needs --wrap, whose proof ties them to the wrap's key")
    has_key = arguments.key is not None or arguments.key_list is not None
    if (arguments.wrap or arguments.steps) and not has_key:
        parser.error("--wrap and --steps need a compressed proof, and its --key or --key-list")
    try:
        files = arguments.registration.read_bytes(), arguments.proof.read_bytes()
        if not has_key and is_compressed(files[1]):
            return fail(2, "a compressed proof needs a --key or --key-list that you trust, because this verifier derives none.")
        if arguments.save_checkpoint and not is_continued(files[1]):
            return fail(2, "only a continued proof has a checkpoint. Remove --save-checkpoint.")
        if has_key:
            report = verify_with_key(*files, arguments)
        else:
            report = verify_and_save(*files, arguments.checkpoint, arguments.save_checkpoint)
    except Rejected as error:
        return fail(1, f"rejected: {error}")
    except OSError as error:
        return fail(2, f"cannot read or write a file: {error}")
    except BadRegistration as error:
        return fail(2, f"bad registration: {error}")
    except BadCheckpoint as error:
        return fail(2, f"bad checkpoint: {error}")
    except BadKeyList as error:
        return fail(2, f"bad key list: {error}")
    except NeedsCheckpoint as error:
        return fail(4, f"needs checkpoint {error}. Verify the earlier proof with --save-checkpoint, then use --checkpoint.")
    except Unsupported as error:
        return fail(3, f"unsupported: this verifier does not cover {error}. Use `obelysk verify`.")
    print(json.dumps(report, default=bytes.hex))
    return 0


def verify_and_save(registration: bytes, proof: bytes, checkpoints: list[Path], save_to: Path | None) -> dict[str, object]:
    valid = verify(registration, proof, [path.read_bytes() for path in checkpoints])
    if valid.checkpoint and save_to:
        save_to.write_bytes(valid.checkpoint.encode())
    return asdict(valid) | {"checkpoint": valid.checkpoint.id if valid.checkpoint else None}


def verify_with_key(registration: bytes, proof: bytes, arguments: argparse.Namespace) -> dict[str, object]:
    wrap = read_wrap(arguments.wrap, arguments.wrap_columns) if arguments.wrap else None
    steps = read_steps(arguments.steps) if arguments.steps else None
    if arguments.key_list is None:
        return asdict(verify_compressed(registration, proof, arguments.key, wrap, steps))
    model = read_registration(Reader(registration, BadRegistration))
    key_list = read_key_list(Reader(arguments.key_list.read_bytes(), BadKeyList), model)
    return asdict(verify_compressed(registration, proof, key_list, wrap, steps)) | {"model_key": hex(key_list.model_key())}


def read_wrap(proof: Path, columns: Path | None) -> WrapFiles:
    return WrapFiles(proof.read_bytes(), columns.read_bytes() if columns else None)


def key_argument(text: str) -> int:
    try:
        return parse_key(text)
    except ValueError as error:
        raise argparse.ArgumentTypeError(str(error)) from error


def fail(code: int, message: str) -> int:
    print(message, file=sys.stderr)
    return code


if __name__ == "__main__":
    sys.exit(main())
