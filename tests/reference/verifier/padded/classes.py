"""The classes of a model, each of which has one circuit for many lengths."""

from dataclasses import dataclass

from ..inputs.model import Model

ROWS = (64, 128, 192, 256, 384, 512, 768, 1024, 1536, 2048, 3072, 4096)
CHECKED_ROWS = (8, 64, 256, 1024)


@dataclass(frozen=True, order=True)
class LengthClass:
    rows: int  # R
    checked_rows: int  # K

    def holds(self, prompt: int, completion: int) -> bool:
        return prompt >= 1 and 1 <= completion <= self.checked_rows and prompt + completion - 1 <= self.rows


def classes_of(model: Model) -> list[LengthClass]:
    lowered = {min(rows, model.positions - 1) for rows in ROWS}
    return sorted({LengthClass(rows, min(checked, rows)) for rows in lowered for checked in CHECKED_ROWS})
