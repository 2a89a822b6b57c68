"""Rewrites the pocket decoder's first layer in the layout of Llama 3.1 8B, for check.py.

The copy has that model's four bfloat16 shards and their index, its separate head, its RoPE scaling and context length, and
several end tokens. Its dimensions and tokenizer remain those of the pocket decoder.
"""

import json
import shutil
import struct
from pathlib import Path
from typing import Any, Final, NamedTuple

import weights

SHARDS: Final = 4
SETTINGS: Final = {
    "num_hidden_layers": 1,
    "tie_word_embeddings": False,
    "torch_dtype": "bfloat16",
    "max_position_embeddings": 131_072,
    "rope_theta": 500_000.0,
    "rope_scaling": {
        "rope_type": "llama3",
        "factor": 8.0,
        "low_freq_factor": 1.0,
        "high_freq_factor": 4.0,
        "original_max_position_embeddings": 8192,
    },
    "eos_token_id": [1, 2, 3],
}


class Tensor(NamedTuple):
    """A tensor of bfloat16 elements."""

    shape: list[int]
    data: bytes


def read_tensors(path: Path) -> dict[str, Tensor]:
    """Reads a safetensors file without the layers after the first, and truncates its elements to bfloat16."""
    stored = path.read_bytes()
    (length,) = struct.unpack_from("<Q", stored)
    header, body = json.loads(stored[8 : 8 + length]), stored[8 + length :]
    tensors = {}
    for name, tensor in header.items():
        if name != "__metadata__" and (".layers." not in name or ".layers.0." in name):
            values = weights.decode(tensor["dtype"], body[slice(*tensor["data_offsets"])])
            halves = memoryview(struct.pack(f"<{len(values)}f", *values)).cast("H")
            tensors[name] = Tensor(tensor["shape"], halves[1::2].tobytes())
    return tensors


def write_tensors(path: Path, tensors: dict[str, Tensor]) -> None:
    """Writes a safetensors file."""
    header: dict[str, Any] = {"__metadata__": {"format": "pt"}}
    body = b""
    for name, tensor in tensors.items():
        header[name] = {"dtype": "BF16", "shape": tensor.shape, "data_offsets": [len(body), len(body) + len(tensor.data)]}
        body += tensor.data
    encoded = json.dumps(header).encode()
    encoded += b" " * (-len(encoded) % 8)
    path.write_bytes(struct.pack("<Q", len(encoded)) + encoded + body)


def write(pocket: Path, folder: Path) -> Path:
    """Writes the model to a new folder, and returns the folder."""
    shutil.copytree(pocket, folder, ignore=shutil.ignore_patterns("*.safetensors", "generation_config.json"))
    config = json.loads((pocket / "config.json").read_text(encoding="utf-8"))
    (folder / "config.json").write_text(json.dumps(config | SETTINGS), encoding="utf-8")
    tensors = read_tensors(pocket / "model.safetensors")
    tensors["lm_head.weight"] = tensors["model.embed_tokens.weight"]
    shard_of = {name: f"model-{at % SHARDS + 1:05}-of-{SHARDS:05}.safetensors" for at, name in enumerate(tensors)}
    for shard in set(shard_of.values()):
        write_tensors(folder / shard, {name: tensor for name, tensor in tensors.items() if shard_of[name] == shard})
    (folder / "model.safetensors.index.json").write_text(json.dumps({"weight_map": shard_of}), encoding="utf-8")
    return folder
