"""Cuts Obelysk's built-in texts, or others, into sequences of token ids."""

from pathlib import Path

from transformers import AutoTokenizer

DATA = Path(__file__).resolve().parents[2] / "shard/model/data"
CALIBRATION = [DATA / "calibration.txt"]
# Prose, dialogues and programs that calibration does not see.
HELD_OUT = [DATA / name for name in ("sentences.txt", "dialogues.txt", "programs.txt")]


def sequences(checkpoint: Path, files: list[Path], length: int) -> list[list[int]]:
    """Returns sequences of `length` tokens, apart from the last. Each begins with BOS if the tokenizer adds it."""
    tokenizer = AutoTokenizer.from_pretrained(checkpoint)
    prefix = tokenizer("")["input_ids"]
    text = "\n".join(file.read_text() for file in files)
    ids = tokenizer(text, add_special_tokens=False, verbose=False)["input_ids"]
    step = length - len(prefix)
    return [prefix + ids[start : start + step] for start in range(0, len(ids), step)]
