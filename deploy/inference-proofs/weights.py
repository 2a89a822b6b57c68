"""Changes one weight of a published model by one quantisation step, for the benchmark's model-binding check."""

import json
import shutil
import struct
from pathlib import Path
from typing import Final, NamedTuple

UNIT: Final = "1/127 of the largest weight of its output channel, one step of an int8 weight"
# Name suffixes of the first block's last matrix, and whether its rows are input channels (as in GPT-2).
MATRICES: Final = {"h.0.mlp.c_proj.weight": True, "layers.0.mlp.down_proj.weight": False}
# Bytes per element. A bfloat16 is the upper half of a float32.
SIZES: Final = {"F32": 4, "F16": 2, "BF16": 2}


class Change(NamedTuple):
    """The changed weight. `at` is its index in the flattened tensor."""

    file: str
    tensor: str
    at: int
    old: float
    new: float


class Matrix(NamedTuple):
    """The location and layout of a matrix in a safetensors file."""

    path: Path
    name: str
    dtype: str
    shape: tuple[int, int]
    rows_are_inputs: bool
    start: int


def find(folder: Path) -> Matrix:
    """Finds the matrix to change in a model's safetensors files."""
    for path in sorted(folder.glob("*.safetensors")):
        with path.open("rb") as file:
            (length,) = struct.unpack("<Q", file.read(8))
            header = json.loads(file.read(length))
        for name, tensor in header.items():
            for end, rows_are_inputs in MATRICES.items():
                if name.endswith(end) and tensor["dtype"] in SIZES:
                    rows, columns = tensor["shape"]
                    start = 8 + length + tensor["data_offsets"][0]
                    return Matrix(path, name, tensor["dtype"], (rows, columns), rows_are_inputs, start)
    raise SystemExit(f"adapter: {folder} has none of the matrices {', '.join(MATRICES)} in safetensors files")


def decode(dtype: str, data: bytes) -> list[float]:
    """Decodes stored elements to floats."""
    if dtype == "BF16":
        data = b"".join(b"\0\0" + data[at : at + 2] for at in range(0, len(data), 2))
    letter, size = ("e", 2) if dtype == "F16" else ("f", 4)
    return list(struct.unpack(f"<{len(data) // size}{letter}", data))


def encode(dtype: str, value: float) -> bytes:
    """Encodes a float as a stored element."""
    return struct.pack("<e", value) if dtype == "F16" else struct.pack("<f", value)[4 - SIZES[dtype] :]


def perturb(folder: Path, copy: Path) -> Change:
    """Copies a model and increases one weight of the copy by one quantisation step.

    It picks the smallest weight of the first output channel, so that the largest, which sets the step size, is unchanged.
    """
    shutil.copytree(folder, copy, dirs_exist_ok=True)
    for path in [copy, *copy.rglob("*")]:
        path.chmod(0o755 if path.is_dir() else 0o644)
    matrix = find(copy)
    size, (rows, columns) = SIZES[matrix.dtype], matrix.shape
    indices = range(0, rows * columns, columns) if matrix.rows_are_inputs else range(columns)
    with matrix.path.open("r+b") as file:
        file.seek(matrix.start)
        data = file.read(indices[-1] * size + size)
        channel = decode(matrix.dtype, b"".join(data[index * size : index * size + size] for index in indices))
        smallest = min(range(len(channel)), key=lambda index: abs(channel[index]))
        at, old = indices[smallest], channel[smallest]
        changed = encode(matrix.dtype, old + max(map(abs, channel)) / 127)
        file.seek(matrix.start + at * size)
        file.write(changed)
    return Change(matrix.path.name, matrix.name, at, old, decode(matrix.dtype, changed)[0])
