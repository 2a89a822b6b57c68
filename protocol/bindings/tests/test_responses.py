"""Tests that `verify_response` gives the CLI's verdicts, notices any changed field and withstands bad servers."""

import json
import os
import re
import unittest
from collections.abc import Iterator
from dataclasses import asdict
from pathlib import Path
from typing import Any
from unittest import mock

import obelysk

TABLE = json.loads(Path(os.environ["OBELYSK_RESPONSES"]).read_text())
SERVERS = json.loads(os.environ["OBELYSK_SERVERS"])
UNPROVED = re.compile(
    r"(^|response\.)(id|created|created_at|obelysk\.(receipt|ignored|proofs\[\d+\]\.state)"
    r"|usage\.(prompt|input)_tokens_details(\.cached_tokens)?|usage\.(cache_read_)?input_tokens|obelysk\.cached_tokens)$"
)
"""The only fields of an honest response that may be left unverified."""


def verify(row: dict[str, Any], **options: Any) -> obelysk.VerifiedResponse:
    """Verify a row of the table, whose model the CLI has checked."""
    proofs = [Path(proof).read_bytes() for proof in row["proofs"]]
    options = {"files": TABLE["folder"], "proofs": proofs, "weights_checked": True} | row["options"] | options
    return obelysk.verify_response(row["request"], row["response"], TABLE["model_id"], **options)


def changes(value: Any, path: str = "") -> Iterator[tuple[str, Any]]:
    """Yield the path of each field that must be verified, with a copy of the JSON in which it has another value."""
    if UNPROVED.search(path):
        return
    if isinstance(value, dict) and value:
        for name, item in value.items():
            yield from ((at, value | {name: other}) for at, other in changes(item, f"{path}.{name}".removeprefix(".")))
    elif isinstance(value, list) and value:
        for index, item in enumerate(value):
            # A stream's chunks have the paths of a whole response.
            found = changes(item, path and f"{path}[{index}]")
            yield from ((at, [*value[:index], other, *value[index + 1 :]]) for at, other in found)
    elif isinstance(value, bool):
        yield path, not value
    elif isinstance(value, int | float):
        yield path, value + (1 if isinstance(value, int) else 1e-6)
    else:
        yield path, f"{value or ''}x"


class Responses(unittest.TestCase):
    """Whole responses."""

    def test_verdicts_are_those_of_the_cli(self) -> None:
        """Reasons, warnings and unverified fields agree."""
        for row in TABLE["rows"]:
            with self.subTest(row["name"]):
                if row["code"] == 2:
                    self.assertRaisesRegex(ValueError, row["says"], verify, row)
                elif row["code"] == 1:
                    self.assertRaisesRegex(obelysk.Rejected, f"^{re.escape(row['verdict']['reason'])}$", verify, row)
                else:
                    verified = verify(row)
                    expected = {"stored_items": {}, "not_compressed": None} | row["verdict"]
                    expected["choices"] = [{"derivation": None} | choice for choice in expected["choices"]]
                    self.assertEqual(asdict(verified) | {"accepted": True, "reason": None}, expected)
                    self.assertEqual([path for path in verified.unverified if not UNPROVED.search(path)], [])

    @mock.patch.dict(os.environ, OBELYSK_LIBRARY=os.environ["C_LIBRARY"])
    def test_any_changed_field_is_rejected(self) -> None:
        """Each kind of field is changed once or, with OBELYSK_LONG, once in each response. The shared library is faster."""
        seen = set()
        for row in (row for row in TABLE["rows"] if row["honest"] and not isinstance(row["response"], str)):
            for path, response in changes(row["response"]):
                kind = re.sub(r"\[\d+\]|^response\.|(?<=^choices\[\d\]\.logprobs\.top_logprobs).*", "", path)
                if (key := (kind, os.environ.get("OBELYSK_LONG") and row["name"])) not in seen:
                    seen.add(key)
                    with self.subTest(row["name"], path=path):
                        self.assertRaises(obelysk.Rejected, verify, row | {"response": response})
        self.assertGreater(len(seen), 100)

    def test_an_added_field_is_named(self) -> None:
        """A gateway may add fields outside the answers."""
        row = TABLE["rows"][0]
        self.assertIn("cost", verify(row | {"response": row["response"] | {"cost": 3}}).unverified)

    def test_a_receipt_verifies_alone_and_only_for_its_own_response(self) -> None:
        """Its message is the proved one."""
        for row in (row for row in TABLE["rows"] if row["honest"]):
            with self.subTest(row["name"]):
                bodies = row["request"], row["response"]
                signed = obelysk.verify_receipt(*bodies, TABLE["log_key"], model_id=TABLE["model_id"], strict=False)
                proved = [choice["message"] for choice in row["verdict"]["choices"]]
                self.assertEqual([asdict(choice.message) for choice in signed.choices], proved)
        request, response = TABLE["rows"][0]["request"], json.dumps(TABLE["rows"][0]["response"])
        self.assertRaises(obelysk.Rejected, obelysk.verify_receipt, request, response.replace("now", "later"), TABLE["log_key"])
        self.assertRaises(obelysk.Rejected, obelysk.verify_receipt, request, response, TABLE["log_key"], model_id="smollm2")
        self.assertRaises(ValueError, obelysk.verify_receipt, request, response, None)

    def test_no_mistake_switches_a_check_off(self) -> None:
        """Missing values, wrong types and unknown options are errors."""
        row = TABLE["rows"][0]
        for options in (
            {"sent_at": None},
            {"unfinished": "false"},
            {"weights_checked": 1},
            {"tolerance": "1"},
            {"log_key": None},
        ):
            self.assertRaises(ValueError, verify, row, **options)
        self.assertRaises(TypeError, verify, row, sentAt=1)
        for model_id in (None, "", False):
            self.assertRaises(TypeError, obelysk.verify_response, row["request"], row["response"], model_id)

    def test_a_compressed_proof_passes_only_under_the_callers_list_or_model_key(self) -> None:
        """This holds for a response and for the proof alone."""
        golden = Path(SERVERS["golden"]).parent
        folder, model = golden / "served-compressed-1", golden / "c9cbc35e/home/models/grouped"
        names = ("plain.obk", "ordinary.obk", "keys.obkl")
        proof, ordinary, key_list = ((folder / name).read_bytes() for name in names)
        saved, key = json.loads((folder / "plain.json").read_text()), (folder / "model.key").read_text().strip()
        registration = (model / "registered.obr").read_bytes()
        own_list = key_list[:64] + bytes(32) + key_list[96:]

        def whole(proof: bytes = proof, **options: Any) -> obelysk.VerifiedResponse:
            evidence = {"files": model, "proofs": [proof], "compressed": True, "weights_checked": True}
            return obelysk.verify_response(*saved.values(), obelysk.model_id(registration), **evidence, **options)

        for options in ({"key_list": key_list}, {"key_list": key_list, "key": key}):
            self.assertEqual(whole(**options).choices[0].derivation, 2)
            self.assertEqual(obelysk.verify(proof, registration, strict=False, **options).derivation, 2)
            self.assertEqual(obelysk.verify(proof, registration, files=model, strict=False, **options).derivation, 2)
        self.assertEqual(whole(ordinary, key=key).not_compressed, "the proof is an ordinary one")
        self.assertRaisesRegex(ValueError, "model key", whole)
        self.assertRaisesRegex(ValueError, "model key", whole, key_list=own_list, key=key)
        self.assertRaises(obelysk.Rejected, whole, key_list=own_list)
        self.assertRaisesRegex(ValueError, "needs its key", obelysk.verify, proof, registration)
        self.assertRaises(obelysk.Rejected, obelysk.verify, proof, registration, key_list=own_list, key=key)
        self.assertRaises(obelysk.Rejected, obelysk.verify, ordinary, registration, key_list=key_list)

    def test_a_bad_server_gives_an_error_and_no_verdict(self) -> None:
        """The same files verify if the server behaves, or only restarts."""
        request, response = (Path(SERVERS["golden"], f"{name}.json").read_text() for name in ("request", "response"))
        model_id = obelysk.model_id(Path(SERVERS["golden"], "registered.obr").read_bytes())
        for server in SERVERS["honest"]:
            self.assertEqual(obelysk.verify_response(request, response, model_id, server=server, strict=False).model_id, model_id)
        for case in SERVERS["cases"]:
            with self.subTest(case["server"]), self.assertRaisesRegex(getattr(obelysk, case["error"]), case["message"]):
                limits = {"timeout": case["timeout"], "max_bytes": 8 << 20}
                obelysk.verify_response(request, response, model_id, server=case["server"], **limits)


if __name__ == "__main__":
    unittest.main()
