"""Writes a one-layer Llama whose greedy answers follow scripts. The default has reasoning, awkward text and a tool call."""

import itertools
import json
import random
import struct
from dataclasses import dataclass
from pathlib import Path

END, TURN, NOTE = SPECIAL = (b"<|end|>", b"<|turn|>", b"<|note|>")
IMAGINED_CALL = b'Not <tool_call>{"name": "pay", "arguments": {"euros": 9}}</tool_call>'
CALL = (b"<tool_call>", b'{"name": "pay", "arguments": {"euros": 5}}', b"</tool_call>")
SCRIPT = (b"<think>", IMAGINED_CALL, b"</think>", b"Caf", b"\xc3", b"\xa9", NOTE, b" now.", *CALL, END)
"""The answer's tokens. Two of them form one character, and a special token is in the middle."""
TEMPLATE = (
    "{% if dated %}{{ strftime_now('%j %X') }}{% endif %}{% for tool in tools or [] %}{{ tool.function.name }}{% endfor %}"
    "{% for m in messages %}<|turn|>{{ m.role[0] }}{{ m.content }}"
    "{% for call in m.tool_calls or [] %}<tool_call>{{ call.function | tojson }}</tool_call>{% endfor %}<|end|>{% endfor %}"
    "{% if add_generation_prompt %}<|turn|>a{% if thinking %}<think>{% endif %}{% endif %}"
)
"""With the variable `dated`, the prompt has the time. With `thinking`, it opens the reasoning."""
WIDTH = 32


@dataclass(frozen=True)
class Model:
    """Each token of a script is followed by the next one, and any other token by the beginning of the first script."""

    scripts: tuple[tuple[bytes, ...], ...] = (SCRIPT,)
    template: str = TEMPLATE
    special: tuple[bytes, ...] = SPECIAL
    added: tuple[bytes, ...] = (b"<think>",)
    """The other tokens that the tokenizer finds in a text."""
    positions: int = 128
    merged: tuple[bytes, ...] = ()
    """Further tokens, each of which is a merge of an earlier token and one byte."""

    @property
    def tokens(self) -> list[bytes]:
        """The vocabulary."""
        scripted = (token for script in self.scripts for token in script)
        return list(dict.fromkeys([*(bytes([byte]) for byte in range(256)), *self.special, *scripted, *self.merged]))


def tokenizer(model: Model) -> dict[str, object]:
    """Return a byte-level tokenizer."""
    tokens, special = model.tokens, model.special
    visible = [*range(33, 127), *range(161, 173), *range(174, 256)]
    letters = {byte: chr(256 + index) for index, byte in enumerate(byte for byte in range(256) if byte not in visible)}
    vocabulary = {token.decode("latin-1").translate(letters): index for index, token in enumerate(tokens)}
    flags = dict.fromkeys(("normalized", "single_word", "lstrip", "rstrip"), False)
    added = [
        {"id": tokens.index(token), "content": token.decode(), "special": token in special, **flags}
        for token in (*special, *model.added)
    ]
    byte_level = {"type": "ByteLevel", "add_prefix_space": False, "trim_offsets": True, "use_regex": True}
    spellings = (token.decode("latin-1").translate(letters) for token in model.merged)
    pairs = {"type": "BPE", "vocab": vocabulary, "merges": [f"{spelling[:-1]} {spelling[-1]}" for spelling in spellings]}
    return {"version": "1.0", "added_tokens": added, "pre_tokenizer": byte_level, "decoder": byte_level, "model": pairs}


def weights(tokens: list[bytes], scripts: tuple[tuple[bytes, ...], ...]) -> bytes:
    """Return a safetensors file. Channel i of the embedding means that token i of the scripts is next."""
    targets = list(dict.fromkeys(token for script in scripts for token in script))
    following = {token: after for script in scripts for token, after in itertools.pairwise(script)}
    noise = random.Random(1)

    def matrix(rows: int) -> list[list[float]]:
        return [[noise.gauss(0, 0.02) for _ in range(WIDTH)] for _ in range(rows)]

    embedding, head, ones = matrix(len(tokens)), matrix(len(tokens)), [[1.0] * WIDTH]
    for index, token in enumerate(tokens):
        embedding[index][targets.index(following.get(token, targets[0]))] = 1
    for channel, token in enumerate(targets):
        head[tokens.index(token)][channel] = 2
    tensors = {"model.embed_tokens": embedding, "lm_head": head, "model.norm": ones}
    for part in ("self_attn.q", "self_attn.k", "self_attn.v", "self_attn.o", "mlp.gate", "mlp.up", "mlp.down"):
        tensors[f"model.layers.0.{part}_proj"] = matrix(WIDTH)
    tensors |= {f"model.layers.0.{part}_layernorm": ones for part in ("input", "post_attention")}
    header, data = {}, b""
    for name, rows in tensors.items():
        start = len(data)
        data += b"".join(struct.pack(f"<{WIDTH}f", *row) for row in rows)
        shape = [len(rows), WIDTH] if len(rows) > 1 else [WIDTH]
        header[f"{name}.weight"] = {"dtype": "F32", "shape": shape, "data_offsets": [start, len(data)]}
    encoded = json.dumps(header).encode()
    return struct.pack("<Q", len(encoded)) + encoded + data


def write(folder: Path, model: Model) -> None:
    """Write the checkpoint into a new folder."""
    tokens = model.tokens
    config = {
        "architectures": ["LlamaForCausalLM"],
        "model_type": "llama",
        "hidden_size": WIDTH,
        "intermediate_size": WIDTH,
        "num_hidden_layers": 1,
        "num_attention_heads": 1,
        "vocab_size": len(tokens),
        "max_position_embeddings": model.positions,
        "rms_norm_eps": 1e-5,
        "tie_word_embeddings": False,
        "eos_token_id": tokens.index(END),
    }
    folder.mkdir(parents=True)
    (folder / "model.safetensors").write_bytes(weights(tokens, model.scripts))
    files = {"tokenizer": tokenizer(model), "tokenizer_config": {"chat_template": model.template}}
    for name, content in {"config": config, **files}.items():
        (folder / f"{name}.json").write_text(json.dumps(content))
