"""Tests that the wheel gives the CLI's verdicts, and that its client waits for proofs and reports failures."""

import inspect
import json
import os
import threading
import unittest
import warnings
from dataclasses import asdict
from functools import partial
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from types import SimpleNamespace
from typing import Any, ClassVar

import obelysk

TABLE: list[dict[str, Any]] = json.loads(Path(os.environ["OBELYSK_TABLE"]).read_text())
TEXTS: list[dict[str, Any]] = json.loads(Path(os.environ["OBELYSK_TEXTS"]).read_text())


class Verdicts(unittest.TestCase):
    """Verdicts and reasons."""

    def check_strictness(self, proof: bytes, registration: bytes, options: dict[str, Any], codes: list[str]) -> None:
        """A verifier needs every code allowed, except those that its options accept."""
        named = {"server_seed": "drawn", "tolerance": "tolerance", "scored_text": "scored"}
        risks = [code for code in codes if named.get(code) not in options]
        obelysk.verify(proof, registration, **options, allow=risks)
        if risks:
            with self.assertRaises(obelysk.Rejected) as rejected:
                obelysk.verify(proof, registration, **options, allow=set(risks) - {risks[-1]})
            self.assertEqual(set(rejected.exception.warning_codes), {risks[-1]})

    def test_all_verdicts_are_those_of_the_native_program(self) -> None:
        """Every proof in the table gets the same verdict and reason."""
        for row in TABLE:
            proof, registration = Path(row["proof"]).read_bytes(), Path(row["registration"]).read_bytes()
            with self.subTest(row["name"]):
                if "reason" in row["verdict"]:
                    with self.assertRaises(obelysk.Rejected) as rejected:
                        obelysk.verify(proof, registration, **row["options"])
                    self.assertEqual(str(rejected.exception), row["verdict"]["reason"])
                    continue
                hidden = -1 in row["verdict"]["ids"]
                accepted = obelysk.verify(proof, registration, **row["options"], hidden=hidden, strict=False)
                if hidden:
                    with self.assertRaisesRegex(obelysk.Rejected, "hides a prompt"):
                        obelysk.verify(proof, registration)
                if "drawn" in row["options"]:
                    with self.assertRaisesRegex(obelysk.Rejected, "an answer was sampled"):
                        obelysk.verify(proof, registration)
                sampling = [drawn and drawn._asdict() for drawn in accepted.sampling]
                found = asdict(accepted) | {"sequences": [list(pair) for pair in accepted.sequences], "sampling": sampling}
                self.assertEqual(bool(found.pop("output")), not accepted.sequences)
                self.assertEqual(len(found.pop("scores")), len(accepted.sequences))
                self.assertEqual((found.pop("texts"), found.pop("token_texts")), ([], {}))
                self.assertEqual((found.pop("checkpoint"), found.pop("inherited_tokens")), (None, 0))
                self.assertEqual(found, {"derivation": None} | row["verdict"])
                if not hidden:
                    self.check_strictness(proof, registration, row["options"], accepted.warning_codes)
                self.assertEqual(obelysk.model_id(registration) != accepted.model_id, row["name"].startswith("older proof"))
                self.assertEqual(obelysk.inspect(memoryview(proof)).ids, accepted.ids)

    def test_a_verdicts_decoding_is_also_the_options_that_require_it(self) -> None:
        """They need no tokenizer, and a bias may name its tokens by integers."""
        row = next(row for row in TEXTS if row["name"] == "penalties")
        files = Path(row["proof"]).read_bytes(), Path(row["folder"], "registered.obr").read_bytes()
        options = {"temperature": 0.8, "seed": 5, "weights_checked": True, **row["decoding"][0]}
        self.assertEqual(obelysk.verify(*files, **options | {"logit_bias": {7: -100, 12: 1.5}}).decoding, row["decoding"])
        mistakes = [(obelysk.Rejected, None), (TypeError, {"7 scored": 1}), (TypeError, [7]), (ValueError, {7: 1, "7": 2})]
        for error, bias in [*mistakes, (ValueError, {7: 101})]:
            self.assertRaises(error, obelysk.verify, *files, **options | {"logit_bias": bias})

    def test_texts_get_the_verdicts_of_the_native_program(self) -> None:
        """Expected texts, tolerances and changed model files give the same outcome."""
        for row in TEXTS:
            proof, registration = Path(row["proof"]).read_bytes(), Path(row["folder"], "registered.obr").read_bytes()
            options = row["options"] | {"files": row["folder"]}
            with self.subTest(row["name"]):
                if "unusable" in row:
                    with self.assertRaisesRegex(ValueError, row["unusable"]):
                        obelysk.verify(proof, registration, **options)
                elif "reason" in row:
                    with self.assertRaises(obelysk.Rejected) as rejected:
                        obelysk.verify(proof, registration, **options)
                    self.assertEqual(str(rejected.exception), row["reason"])
                    self.assertEqual(rejected.exception.inexact, "tolerance" in row["reason"])
                else:
                    accepted = obelysk.verify(proof, registration, **options, strict=False)
                    found = [{"prompt": t.prompt, "completion": t.completion, "end": t.end} for t in accepted.texts]
                    self.assertEqual(found, row["texts"])
                    self.assertEqual(accepted.decoding, row["decoding"])
                    self.assertEqual(sorted(accepted.warning_codes), row["warning_codes"])
                    self.check_strictness(proof, registration, options, accepted.warning_codes)
                    self.assertEqual(sum(s.gap_sum for s in accepted.scores), sum(s["gap_sum"] for s in row["scores"] or []))
                    choices = {token.choice for score in accepted.scores for token in score.tokens if token.choice != token.id}
                    self.assertLessEqual(choices, accepted.token_texts.keys())

    def test_invalid_options_are_an_error(self) -> None:
        """Invalid options raise ValueError or TypeError, not Rejected."""
        proof, registration = Path(TABLE[0]["proof"]).read_bytes(), Path(TABLE[0]["registration"]).read_bytes()
        invalid: list[tuple[type[Exception], dict[str, Any]]] = [
            (ValueError, {"seed": 5}),
            (ValueError, {"temperature": 3}),
            (ValueError, {"temperature": float("nan")}),
            (ValueError, {"temperature": 1, "seed": -1}),
            (ValueError, {"temperature": 1, "drawn": True}),
            (ValueError, {"tolerance": -1}),
            (ValueError, {"top_k": 5}),
            (ValueError, {"prompt": "Hi"}),
            (TypeError, {"scored": "false"}),
            (TypeError, {"hidden": "false"}),
            (TypeError, {"drawn": "false"}),
            (TypeError, {"ended": None}),
            (TypeError, {"strict": None}),
            (TypeError, {"strict": True, "allow": ["tolerance scored"]}),
            (TypeError, {"model_id": "smollm2 scored"}),
            (ValueError, {"model_id": "no-such-model"}),
            (ValueError, {"strict": True, "allow": ["no_such_code"]}),
            (TypeError, {"seed_signature": "00"}),
            (TypeError, {"weights_checked": "false"}),
            (TypeError, {"temperature": "1 weights_checked"}),
        ]
        for error, options in invalid:
            with self.subTest(options), self.assertRaises(error):
                obelysk.verify(proof, registration, **options)

    def test_no_false_value_switches_a_check_off(self) -> None:
        """A proof that passes without an option fails with any empty value of it."""
        row = next(row for row in TEXTS if row["name"] == "true chat")
        proof, registration = Path(row["proof"]).read_bytes(), Path(row["folder"], "registered.obr").read_bytes()
        verify = partial(obelysk.verify, proof, registration, weights_checked=True)
        verify(model_id=obelysk.model_id(registration).upper(), temperature=None, seed=None)
        self.assertRaises(obelysk.Rejected, verify, model_id="0" * 64)
        values: list[Any] = [False, 0, "", []]
        for name in ("prompt", "messages", "completion", "text", "model_id"):
            for value in values:
                with self.subTest(name, value=value), self.assertRaises((TypeError, ValueError, obelysk.Rejected)):
                    verify(files=row["folder"], **{name: value})

    def test_every_declared_default_can_be_given(self) -> None:
        """A wrapper may forward them. Python warns of the checks that None leaves out."""
        row = next(row for row in TEXTS if row["name"] == "with its limit")
        proof, registration = Path(row["proof"]).read_bytes(), Path(row["folder"], "registered.obr").read_bytes()
        parameters = inspect.signature(obelysk.verify).parameters.values()
        defaults = {parameter.name: parameter.default for parameter in parameters if parameter.default is not parameter.empty}
        checked = {"weights_checked": True}
        with self.assertWarnsRegex(UserWarning, "None: completion, model_id, prompt, messages, text$"):
            accepted = obelysk.verify(proof, registration, **defaults | checked)
        self.assertEqual(accepted, obelysk.verify(proof, registration, **checked))
        options = row["options"] | checked | {"files": row["folder"], "model_id": obelysk.model_id(registration)}
        with warnings.catch_warnings():
            warnings.simplefilter("error")
            accepted = obelysk.verify(proof, registration, **defaults | options)
        self.assertEqual(accepted, obelysk.verify(proof, registration, **options))
        row = next(row for row in TEXTS if row["name"] == "sampled")
        proof, registration = Path(row["proof"]).read_bytes(), Path(row["folder"], "registered.obr").read_bytes()
        self.assertRaisesRegex(obelysk.Rejected, "server_seed", obelysk.verify, proof, registration, temperature=0.8, seed=None)

    def test_an_invalid_model_id_is_a_type_error_and_a_value_error(self) -> None:
        """Programs written for 0.2.0 catch TypeError."""
        proof, registration = Path(TABLE[0]["proof"]).read_bytes(), Path(TABLE[0]["registration"]).read_bytes()
        for model_id in ("no-such-model", "", "0" * 63, "0x" + "0" * 64, "0" * 64 + "\n"):
            for error in (TypeError, ValueError):
                with self.subTest(model_id, error=error):
                    self.assertRaisesRegex(error, "64 hexadecimal", obelysk.verify, proof, registration, model_id=model_id)
                    self.assertRaisesRegex(error, "64 hexadecimal", obelysk.verify_response, {}, {}, model_id)
                    self.assertRaisesRegex(error, "64 hexadecimal", obelysk.Recorder, model_id, verify_each=True)
                    self.assertRaisesRegex(error, "64 hexadecimal", obelysk.verify_receipt, {}, {}, "0" * 64, model_id=model_id)

    def test_a_known_name_stands_for_its_ids(self) -> None:
        """The list is that of the repository, and a toy model is not SmolLM2."""
        known = json.loads((Path(__file__).resolve().parents[3] / "configs" / "known" / "ids.json").read_text())
        self.assertEqual([model.model_id for model in obelysk.known_models()], [model["model_id"] for model in known])
        proof, registration = Path(TABLE[0]["proof"]).read_bytes(), Path(TABLE[0]["registration"]).read_bytes()
        self.assertRaisesRegex(obelysk.Rejected, "is of model", obelysk.verify, proof, registration, model_id="smollm2")

    def test_invalid_registration_is_an_error(self) -> None:
        """An invalid registration raises ValueError or TypeError, not Rejected."""
        with self.assertRaisesRegex(ValueError, "^registration file: "):
            obelysk.verify(b"", b"")
        with self.assertRaises(TypeError):
            obelysk.verify("p.obk", b"")  # type: ignore[arg-type]


class Server(BaseHTTPRequestHandler):
    """A mock server that replays a list of responses and records the requests."""

    responses: ClassVar[list[tuple[int, bytes]]] = []
    requests: ClassVar[list[tuple[str, str | None]]] = []

    def do_GET(self) -> None:
        """Send the next response."""
        self.requests.append((self.path, self.headers["Authorization"]))
        status, body = self.responses.pop(0)
        self.send_response(status)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_: object) -> None:
        """Keep the tests' output short."""


class Waiting(unittest.TestCase):
    """Tests of the client against the mock server."""

    def setUp(self) -> None:
        """Start a server on a free port."""
        Server.requests.clear()
        self.server = ThreadingHTTPServer(("127.0.0.1", 0), Server)
        threading.Thread(target=self.server.serve_forever, daemon=True).start()
        self.client = obelysk.Client(f"http://127.0.0.1:{self.server.server_port}/v1/", "obk-key")

    def tearDown(self) -> None:
        """Stop the server."""
        self.server.shutdown()
        self.server.server_close()

    def test_it_waits_until_there_is_a_proof(self) -> None:
        """The client retries while the server is busy, and sends the API key each time."""
        Server.responses[:] = [(200, b'{"state": "proving"}'), (503, b""), (200, b'{"state": "proved"}'), (200, b"proof")]
        answer = SimpleNamespace(obelysk={"version": 1, "proofs": [{"id": "prf_1"}]})
        self.assertEqual(self.client.wait(answer), b"proof")
        poll = ("/v1/proofs/prf_1?wait=60", "Bearer obk-key")
        self.assertEqual(Server.requests, [poll, poll, poll, ("/v1/proofs/prf_1/proof.obk", "Bearer obk-key")])
        Server.responses[:] = [(200, b'{"state": "proved"}'), (200, b"proof")]
        self.assertEqual(self.client.wait_all(answer, for_response=True), [b"proof"])
        paths = [f"/v1/proofs/prf_1{start}scope=conversation&grammar=2" for start in ("?wait=60&", "/proof.obk?")]
        self.assertEqual([path for path, _ in Server.requests[4:]], paths)

    def test_missing_proof_raises_with_the_reason(self) -> None:
        """A failed proof, an HTTP error and a timeout each raise a different exception."""
        Server.responses[:] = [
            (200, b'{"state": "failed", "reason": "no node is left"}'),
            (404, b'{"error": {"message": "no such proof"}}'),
            (200, b'{"state": "queued"}'),
        ]
        with self.assertRaisesRegex(obelysk.NotProved, "^failed: no node is left$"):
            self.client.wait({"obelysk": {"proofs": [{"id": "prf_1"}]}})
        with self.assertRaisesRegex(obelysk.RequestFailed, "^404 no such proof$"):
            self.client.wait("prf_1")
        with self.assertRaises(TimeoutError):
            self.client.wait("prf_1", timeout=0.1)

    def test_answers_without_one_proof_are_refused(self) -> None:
        """The client raises ValueError without sending a request."""
        two = {"obelysk": {"proofs": [{"id": "prf_1"}, {"id": "prf_2"}]}}
        for answer in ({}, {"obelysk": None}, two, "../keys", ""):
            with self.subTest(answer), self.assertRaises(ValueError):
                self.client.wait(answer)
        with self.assertRaises(ValueError):
            obelysk.Client("file:///etc")
        self.assertEqual(Server.requests, [])


if __name__ == "__main__":
    unittest.main()
