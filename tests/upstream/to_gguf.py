"""Writes SmolLM2's published checkpoint as a GGUF file with F16 weights.

Usage: python to_gguf.py FOLDER OUT.gguf

llama.cpp's own converter needs PyTorch, which is too large a download for a test.
"""

import json
import struct
import sys
from pathlib import Path

import gguf
import numpy as np
from numpy.typing import NDArray

# The tensors of a layer, by their names in GGUF.
LAYER_TENSORS = {
    "attn_norm": "input_layernorm",
    "attn_q": "self_attn.q_proj",
    "attn_k": "self_attn.k_proj",
    "attn_v": "self_attn.v_proj",
    "attn_output": "self_attn.o_proj",
    "ffn_norm": "post_attention_layernorm",
    "ffn_gate": "mlp.gate_proj",
    "ffn_up": "mlp.up_proj",
    "ffn_down": "mlp.down_proj",
}


class Checkpoint:
    """A safetensors file of bfloat16 tensors."""

    def __init__(self, path: Path) -> None:
        self.bytes = np.memmap(path, np.uint8, "r")
        self.data_start = 8 + struct.unpack("<Q", self.bytes[:8].tobytes())[0]
        self.header = json.loads(self.bytes[8 : self.data_start].tobytes())

    def tensor(self, name: str) -> NDArray[np.float32]:
        entry = self.header[f"model.{name}.weight"]
        start, end = (self.data_start + offset for offset in entry["data_offsets"])
        upper_halves = np.asarray(self.bytes[start:end]).view(np.uint16).astype(np.uint32)
        return (upper_halves << 16).view(np.float32).reshape(entry["shape"])


def add_tokenizer(writer: gguf.GGUFWriter, folder: Path) -> None:
    tokenizer = json.loads((folder / "tokenizer.json").read_text())
    vocab = tokenizer["model"]["vocab"]
    special = {token["id"] for token in tokenizer["added_tokens"]}
    writer.add_tokenizer_model("gpt2")
    writer.add_tokenizer_pre("smollm")
    writer.add_token_list(sorted(vocab, key=vocab.get))
    control, normal = gguf.TokenType.CONTROL, gguf.TokenType.NORMAL
    writer.add_token_types([control if id in special else normal for id in range(len(vocab))])
    merges = tokenizer["model"]["merges"]
    writer.add_token_merges([pair if isinstance(pair, str) else " ".join(pair) for pair in merges])
    writer.add_add_bos_token(False)
    settings = json.loads((folder / "tokenizer_config.json").read_text())
    writer.add_chat_template(settings["chat_template"])


def convert(folder: Path, out: Path) -> None:
    config = json.loads((folder / "config.json").read_text())
    checkpoint = Checkpoint(folder / "model.safetensors")
    width = config["hidden_size"]
    head_width = width // config["num_attention_heads"]
    writer = gguf.GGUFWriter(out, "llama")
    writer.add_block_count(config["num_hidden_layers"])
    writer.add_context_length(config["max_position_embeddings"])
    writer.add_embedding_length(width)
    writer.add_feed_forward_length(config["intermediate_size"])
    writer.add_head_count(config["num_attention_heads"])
    writer.add_head_count_kv(config["num_key_value_heads"])
    writer.add_rope_freq_base(float(config["rope_theta"]))
    writer.add_rope_dimension_count(head_width)
    writer.add_layer_norm_rms_eps(config["rms_norm_eps"])
    writer.add_file_type(gguf.LlamaFileType.MOSTLY_F16)
    writer.add_bos_token_id(config["bos_token_id"])
    writer.add_eos_token_id(config["eos_token_id"])
    add_tokenizer(writer, folder)

    def add(name: str, values: NDArray[np.float32]) -> None:
        stored = values.astype(np.float16) if values.ndim == 2 else values
        writer.add_tensor(f"{name}.weight", stored)

    add("token_embd", checkpoint.tensor("embed_tokens"))
    add("output_norm", checkpoint.tensor("norm"))
    for layer in range(config["num_hidden_layers"]):
        for gguf_name, name in LAYER_TENSORS.items():
            values = checkpoint.tensor(f"layers.{layer}.{name}")
            if gguf_name in ("attn_q", "attn_k"):
                # GGUF rotates neighbouring channels, and the checkpoint the two halves of a head.
                halves = values.reshape(-1, 2, head_width // 2, width)
                values = halves.swapaxes(1, 2).reshape(values.shape)
            add(f"blk.{layer}.{gguf_name}", values)
    writer.write_header_to_file()
    writer.write_kv_data_to_file()
    writer.write_tensors_to_file()
    writer.close()


if __name__ == "__main__":
    convert(Path(sys.argv[1]), Path(sys.argv[2]))
