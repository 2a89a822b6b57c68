"""Runs the entrypoint against recorded outputs of obelysk. Needs no model, GPU or binary."""

import json
import os
import subprocess
import sys
import tempfile
import unittest
from pathlib import Path
from typing import Any, Final

Document = dict[str, Any]

HERE: Final = Path(__file__).resolve().parent
RECORDED: Final[Document] = json.loads((HERE / "fixtures.json").read_text(encoding="utf-8"))["recorded"]
# Stands in for obelysk: prints a recorded output, and creates the file that `--out` names.
REPLAY: Final = """#!/bin/sh
while [ $# -gt 0 ]; do [ "$1" != --out ] || : >"$2"; shift; done
printf %s "$REPLAY_STDOUT"; printf %s "$REPLAY_STDERR" >&2; exit "$REPLAY_EXIT_CODE"
"""
VERIFY: Final = {
    "commitment_id": "0" * 64,
    "verifier_files": ["/io/verifier/registered.obr"],
    "proof_dir": "/io/proof",
    "request": [1],
    "claimed_output": [2],
}


class AdapterTest(unittest.TestCase):
    def setUp(self) -> None:
        self.io = Path(self.enterContext(tempfile.TemporaryDirectory()))
        (self.io / "models").mkdir()
        (self.io / "obelysk").write_text(REPLAY, encoding="utf-8")
        (self.io / "obelysk").chmod(0o755)

    def call(self, name: str, fields: Document, recorded: Document, **settings: str) -> Document:
        """Returns the adapter's output or, if it fails, its message under the key `error`."""
        job = {"contract": "adapter/1", "subcommand": name, "shape": {"output_tokens": 4, "context_window": 9}}
        (self.io / "job.json").write_text(json.dumps(job | fields), encoding="utf-8")
        paths = {"OBELYSK": self.io / "obelysk", "IPROOFS_IO": self.io, "IPROOFS_MODELS": self.io / "models"}
        replay = {f"REPLAY_{key.upper()}": recorded.get(key, "") for key in ("stdout", "stderr", "exit_code")}
        environment = {key: str(value) for key, value in {"PATH": os.defpath, **paths, **replay, **settings}.items()}
        command = [sys.executable, "-B", str(HERE.parent / "entrypoint"), name, "/io/job.json", "/io/out.json"]
        ran = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
        self.assertNotIn("Traceback", ran.stderr)
        return {"error": ran.stderr} if ran.returncode else json.loads((self.io / "out.json").read_text(encoding="utf-8"))

    def test_info_reports_the_pins_of_the_image(self) -> None:
        out = self.call("info", {}, {}, OBELYSK_COMMIT="a" * 40, IPROOFS_ADAPTER_COMMIT="b" * 40, IPROOFS_ADAPTER_DIRTY="false")
        self.assertEqual((out["upstream_commit"], out["adapter_commit"], out["adapter_dirty"]), ("a" * 40, "b" * 40, False))
        self.assertEqual(out["profile"], "prover-h200-hosted")

    def test_exit_codes_0_to_2_are_verdicts(self) -> None:
        for code, verdict in enumerate(("accept", "reject", "invalid_call")):
            out = self.call("verify", VERIFY, RECORDED[verdict])
            self.assertEqual((out["verdict"], out["raw_exit_code"]), (verdict, code))
            self.assertTrue(out["raw_last_line"])

    def test_other_exit_codes_give_no_verdict(self) -> None:
        for code in (3, 4, 137):
            self.assertIn("no verdict", self.call("verify", VERIFY, RECORDED["accept"] | {"exit_code": code})["error"])

    def test_prove_releases_and_logs_each_proof(self) -> None:
        (self.io / "sources.json").write_text("{}", encoding="utf-8")
        (self.io / "prompts.jsonl").write_text("[1, 2, 3, 4, 5]\n" * 2, encoding="utf-8")
        files = {"prover_files": ["/io/registered.obr"], "prompts_file": "/io/prompts.jsonl", "model_dir": "/models"}
        out = self.call("prove", files | {"batch_size": 1, "batches": 2}, RECORDED["prove"])
        reply = json.loads(RECORDED["prove"]["stdout"])["ids"][5:]
        self.assertEqual([proof["claimed_output"] for proof in out["proofs"]], [reply, reply])
        self.assertEqual(sorted(path.name for path in (self.io / "proofs").iterdir()), ["req-0", "req-1"])
        logged = [json.loads(line)["argv"] for line in (self.io / "commands.jsonl").read_text(encoding="utf-8").splitlines()]
        self.assertEqual([argv[argv.index("--mode") + 1] for argv in logged], ["2", "2"])

    def test_commit_refuses_a_registration_that_is_weaker_than_claimed(self) -> None:
        shown = {"model_id": "0" * 64, "folder": str(self.io), "joint_security_bits": 101.4, "one_answer": True}
        for weaker, cause in (({"joint_security_bits": 99.9}, "99.9 bits"), ({"one_answer": False}, "one answer")):
            recorded = {"stdout": json.dumps(shown | weaker), "exit_code": 0}
            self.assertIn(cause, self.call("commit", {"model_dir": "/models"}, recorded)["error"])

    def test_unknown_settings_are_refused(self) -> None:
        for name in ("OBELYSK_WEIGHTS", "OBELYSK_SECURITY"):
            self.assertIn(name, self.call("commit", {"model_dir": "/models"}, {}, **{name: "other"})["error"])
