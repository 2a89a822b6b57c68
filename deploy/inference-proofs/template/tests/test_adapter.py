"""Runs the entrypoint against recorded outputs of obelysk. Needs no model, GPU or binary, and also runs without pytest."""

import json
import os
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any, Final

Document = dict[str, Any]

HERE: Final = Path(__file__).resolve().parent
RECORDED: Final[Document] = json.loads((HERE / "fixtures.json").read_text(encoding="utf-8"))["recorded"]
# Stands in for obelysk: prints a recorded output, and writes the files that `--out` and `--ids-out` name.
REPLAY: Final = """#!/bin/sh
ls marks >>marks.log 2>/dev/null
while [ $# -gt 0 ]; do case $1 in --out|--ids-out) printf '[6]\\n[7]\\n' >"$2";; esac; shift; done
printf %s "$REPLAY_STDOUT"; printf %s "$REPLAY_STDERR" >&2; exit "$REPLAY_EXIT_CODE"
"""
VERIFY: Final = {
    "commitment_id": "0" * 64,
    "verifier_files": ["/io/verifier/registered.obr"],
    "proof_dir": "/io/proof",
    "request": [1],
    "claimed_output": [2],
}


def call(io: Path, name: str, fields: Document, recorded: Document, **settings: str) -> Document:
    """Returns the adapter's output or, if it fails, its message under the key `error`."""
    (io / "obelysk").write_text(REPLAY, encoding="utf-8")
    (io / "obelysk").chmod(0o755)
    job = {"contract": "adapter/1", "subcommand": name, "control": False, "shape": {"output_tokens": 1, "context_window": 2}}
    (io / "job.json").write_text(json.dumps(job | fields), encoding="utf-8")
    paths = {"OBELYSK": io / "obelysk", "IPROOFS_IO": io, "IPROOFS_MODELS": io / "models"}
    replay = {f"REPLAY_{key.upper()}": recorded.get(key, "") for key in ("stdout", "stderr", "exit_code")}
    environment = {key: str(value) for key, value in {"PATH": os.defpath, **paths, **replay, **settings}.items()}
    command = [sys.executable, "-B", str(HERE.parent / "entrypoint"), name, "/io/job.json", "/io/out.json"]
    ran = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
    assert "Traceback" not in ran.stderr, ran.stderr
    return {"error": ran.stderr} if ran.returncode else json.loads((io / "out.json").read_text(encoding="utf-8"))


def test_info_reports_the_pins_of_the_image(tmp_path: Path) -> None:
    out = call(tmp_path, "info", {}, {}, OBELYSK_COMMIT="a" * 40, IPROOFS_ADAPTER_COMMIT="b" * 40, IPROOFS_ADAPTER_DIRTY="false")
    assert (out["upstream_commit"], out["adapter_commit"], out["adapter_dirty"]) == ("a" * 40, "b" * 40, False)


def test_only_exit_codes_0_to_2_are_verdicts(tmp_path: Path) -> None:
    for code, verdict in enumerate(("accept", "reject", "invalid_call")):
        out = call(tmp_path, "verify", VERIFY, RECORDED[verdict])
        assert (out["verdict"], out["raw_exit_code"]) == (verdict, code)
        assert out["raw_last_line"]
    for code in (3, 4, 137):
        assert "no verdict" in call(tmp_path, "verify", VERIFY, RECORDED["accept"] | {"exit_code": code})["error"]


def test_replies_are_generated_between_the_marks_and_then_proved(tmp_path: Path) -> None:
    (tmp_path / "prompts.jsonl").write_text("[1]\n[2]\n", encoding="utf-8")
    files = {"prover_files": ["/io/registered.obr"], "prompts_file": "/io/prompts.jsonl"}
    out = call(tmp_path, "prove", files | {"batch_size": 1, "batches": 2}, {"stdout": "{}", "exit_code": 0})
    assert [proof["claimed_output"] for proof in out["proofs"]] == [[6], [7]]
    assert sorted(path.name for path in (tmp_path / "proofs").iterdir()) == ["req-0", "req-1"]
    logged = [json.loads(line) for line in (tmp_path / "commands.jsonl").read_text(encoding="utf-8").splitlines()]
    assert [line["argv"][3] for line in logged] == ["generate", "prove", "prove"]
    # These are the marks that existed during each of the three commands.
    marks = (tmp_path / "marks.log").read_text(encoding="utf-8").split()
    assert marks == ["generation.start", *2 * ["generation.end", "generation.start"]]
    for line in logged:
        assert "--device cuda:0 --gpu-only" in " ".join(line["argv"])
        assert (tmp_path / "raw" / f"{line['raw']}.out").read_text(encoding="utf-8") == "{}"
    first, second = ([word for at, word in enumerate(line["argv"]) if at not in line["request_args"]] for line in logged[1:])
    assert first == second


def test_commit_refuses_a_registration_that_is_weaker_than_claimed(tmp_path: Path) -> None:
    shown = {"model_id": "0" * 64, "folder": str(tmp_path), "joint_security_bits": 101.4, "one_answer": True}
    for weaker, cause in (({"joint_security_bits": 99.9}, "99.9 bits"), ({"one_answer": False}, "one answer")):
        recorded = {"stdout": json.dumps(shown | weaker), "exit_code": 0}
        assert cause in call(tmp_path, "commit", {"model_dir": "/models"}, recorded)["error"]


def test_an_unknown_security_level_is_refused(tmp_path: Path) -> None:
    assert "OBELYSK_SECURITY" in call(tmp_path, "commit", {"model_dir": "/models"}, {}, OBELYSK_SECURITY="90")["error"]


if __name__ == "__main__":
    for test in [value for name, value in globals().items() if name.startswith("test_")]:
        with tempfile.TemporaryDirectory() as folder:
            test(Path(folder))
