"""Writes one random layer of Llama 70B's shape with planted outliers, to test quantisation on it.

Each matrix has eight weights of 100 standard deviations, and one row each of v, up and down is 10 to 30 times longer than
the rest. As in trained models, the BOS token has no value in attention, and a few inner channels that detect it write a
massive activation into the residual stream.

Run it by hand. It needs torch and transformers, and writes 3.3 GB.
"""

import argparse
import json
import shutil
from pathlib import Path

import torch
from safetensors.torch import save_file
from tokenizers import Tokenizer, processors
from torch import Tensor

WIDTH = 8192
INNER = 28672
HEADS = 64
KV_HEADS = 8
DEVIATION = 0.015
GAIN = 0.35
OUTLIER = 100 * DEVIATION
MASSIVE = 20_000
# The inner channels that produce the massive activation, and the channel of the stream that receives it.
PRODUCERS = list(range(100, INNER, INNER // 8))
MASSIVE_CHANNEL = 42


def random(outputs: int, inputs: int) -> Tensor:
    return torch.randn(outputs, inputs).mul_(DEVIATION).bfloat16()


def projections() -> dict[str, Tensor]:
    keys = WIDTH // HEADS * KV_HEADS
    outputs = {"q": WIDTH, "k": keys, "v": keys, "o": WIDTH, "gate": INNER, "up": INNER, "down": WIDTH}
    weights = {}
    for name, rows in outputs.items():
        columns = INNER if name == "down" else WIDTH
        weights[name] = random(rows, columns)
        for _ in range(8):
            weights[name][torch.randint(rows, ()), torch.randint(columns, ())] = OUTLIER
    weights["up"][7] *= 30
    weights["v"][5] *= 10
    weights["down"][11] *= 30
    return weights


def plant_massive_activation(weights: dict[str, Tensor], bos: Tensor, eps: float) -> float:
    """Plants the activation for the token whose embedding is `bos`, and returns its size."""
    weights["v"] -= torch.outer(weights["v"].float() @ bos, bos) / bos.square().sum()
    weights["gate"][PRODUCERS] = weights["up"][PRODUCERS] = bos.bfloat16()
    weights["down"][MASSIVE_CHANNEL, PRODUCERS] = OUTLIER
    response = GAIN * bos.square().sum() / (bos.square().mean() + eps).sqrt()
    return len(PRODUCERS) * OUTLIER * float(response) ** 2


def write_tokenizer(source: Path, out: Path, bos: int) -> None:
    """Copies the tokenizer, and makes it begin every text with BOS."""
    tokenizer = Tokenizer.from_file(str(source / "tokenizer.json"))
    name = tokenizer.id_to_token(bos)
    tokenizer.post_processor = processors.TemplateProcessing(single=f"{name} $A", special_tokens=[(name, bos)])
    tokenizer.save(str(out / "tokenizer.json"))
    shutil.copy(source / "tokenizer_config.json", out)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("checkpoint", type=Path, help="SmolLM2-135M's folder, for its tokenizer and settings")
    parser.add_argument("out", type=Path, help="receives the model")
    args = parser.parse_args()

    config = json.loads((args.checkpoint / "config.json").read_text())
    config.update(hidden_size=WIDTH, intermediate_size=INNER, num_hidden_layers=1, tie_word_embeddings=False)
    config.update(num_attention_heads=HEADS, num_key_value_heads=KV_HEADS)
    torch.manual_seed(1)
    tensors = {name: random(config["vocab_size"], WIDTH) for name in ("lm_head", "model.embed_tokens")}
    weights = projections()
    bos = tensors["model.embed_tokens"][config["bos_token_id"]].float()
    if plant_massive_activation(weights, bos, config["rms_norm_eps"]) < MASSIVE:
        raise SystemExit("the massive activation is too small")
    for name, weight in weights.items():
        block = "mlp" if name in ("gate", "up", "down") else "self_attn"
        tensors[f"model.layers.0.{block}.{name}_proj"] = weight
    for name, gain in {"norm": 1, "layers.0.input_layernorm": GAIN, "layers.0.post_attention_layernorm": GAIN}.items():
        tensors[f"model.{name}"] = torch.full((WIDTH,), gain).bfloat16()
    args.out.mkdir(parents=True, exist_ok=True)
    save_file({f"{name}.weight": value for name, value in tensors.items()}, args.out / "model.safetensors")
    (args.out / "config.json").write_text(json.dumps(config, indent=2))
    write_tokenizer(args.checkpoint, args.out, config["bos_token_id"])


if __name__ == "__main__":
    main()
