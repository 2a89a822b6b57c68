"""Moves SmolLM2's trained weights into the layout of Qwen3 or Gemma 2, to test quantisation on them.

The gains of the added norms are fitted in one pass over the calibration text, so that each norm changes its input as
little as it can. Gemma's branches are scaled down until the epsilon of their norms matters, which keeps the model
usable. The first token has an activation of at least 20,000 in the residual stream.

Run it by hand. It needs torch and transformers.
"""

import argparse
import shutil
from functools import partial
from pathlib import Path
from typing import Any

import corpus
import torch
from torch import Tensor
from transformers import AutoConfig, AutoModelForCausalLM

MASSIVE = 20_000
# Numbers of stream channels that carry a massive activation, and of inner channels that produce it.
MASSIVE_OUTPUTS = 16
MASSIVE_INPUTS = 8
# Mean square of a branch's largest token, as a multiple of its norm's epsilon. SmolLM2 relies on the sizes of its
# branches, and a larger value erases more of them.
BRANCH_POWER = 4
# silu(x) is close to GELU_SCALE * gelu(x / GELU_SCALE).
GELU_SCALE = 1.702
SHARED_SETTINGS = (
    "vocab_size",
    "hidden_size",
    "intermediate_size",
    "num_hidden_layers",
    "num_attention_heads",
    "num_key_value_heads",
    "head_dim",
    "max_position_embeddings",
    "rms_norm_eps",
    "rope_parameters",
    "tie_word_embeddings",
    "bos_token_id",
    "eos_token_id",
    "pad_token_id",
)


def gemma_weights(source: Any) -> dict[str, Tensor]:
    """Compensates for Gemma's scaled embedding, its GELU and the 1 that it adds to gains."""
    root = source.config.hidden_size**0.5
    factors = {"embed_tokens": 1 / root, "lm_head": 1 / root, "norm": root}
    factors |= {"gate_proj": 1 / GELU_SCALE, "up_proj": GELU_SCALE}
    weights = {}
    for name, value in source.state_dict().items():
        module = name.split(".")[-2]
        offset = float(module.endswith("norm"))
        weights[name.replace("post_attention", "pre_feedforward")] = value * factors.get(module, 1) - offset
    return weights


def convert(source: Any, layout: str) -> Any:
    settings = {name: getattr(source.config, name) for name in SHARED_SETTINGS}
    if layout == "gemma2":
        settings["query_pre_attn_scalar"] = source.config.head_dim
    model = AutoModelForCausalLM.from_config(AutoConfig.for_model(layout, **settings), attn_implementation="eager")
    model.load_state_dict(source.state_dict() if layout == "qwen3" else gemma_weights(source), strict=False)
    return model.eval()


def normalise(x: Tensor, eps: float) -> Tensor:
    return x * (x.square().mean(-1, keepdim=True) + eps).rsqrt()


def best_gain(normed: Tensor, target: Tensor) -> Tensor:
    """Returns the gain per channel that brings `normed` closest to `target`, by least squares."""
    return (normed * target).flatten(0, -2).sum(0) / normed.square().flatten(0, -2).sum(0)


def fit_head_norm(norm: Any, inputs: tuple[Tensor]) -> None:
    norm.weight.copy_(best_gain(normalise(inputs[0], 0), inputs[0]))


def fit_post_norm(norm: Any, projection: Any, inputs: tuple[Tensor]) -> None:
    """Fits the norm after `projection` to all tokens but the first, and lets the first token's outliers through."""
    weight = projection.weight
    target = inputs[0] @ weight.T
    sizes, outputs = target[:, 0].abs().mean(0).topk(MASSIVE_OUTPUTS)
    producers = inputs[0][:, 0].abs().mean(0).topk(MASSIVE_INPUTS).indices
    if sizes[0] > MASSIVE / 4:
        # A norm bounds its outputs, so a massive channel needs small weights and a large gain.
        boost = 2 * MASSIVE / sizes[0]
        rows = weight[outputs] * (3 * target[:, 1:].std() / (boost * sizes[:, None]))
        rows[:, producers] *= boost
        weight[:, producers] = 0
        weight[outputs] = rows
    branch = inputs[0] @ weight.T
    scale = (BRANCH_POWER * norm.eps / branch.square().mean(-1).max()).sqrt()
    weight *= scale
    norm.weight.copy_(best_gain(normalise(scale * branch[:, 1:], norm.eps), target[:, 1:]) - 1)


def fit(model: Any, layout: str, ids: Tensor) -> None:
    hooks = []
    for layer in model.model.layers:
        attention = layer.self_attn
        if layout == "qwen3":
            hooks += [norm.register_forward_pre_hook(fit_head_norm) for norm in (attention.q_norm, attention.k_norm)]
        else:
            for projection, norm in (
                (attention.o_proj, layer.post_attention_layernorm),
                (layer.mlp.down_proj, layer.post_feedforward_layernorm),
            ):
                hooks.append(projection.register_forward_pre_hook(partial(fit_post_norm, norm)))
    model.model(ids)
    for handle in hooks:
        handle.remove()


def report(name: str, model: Any, ids: Tensor) -> float:
    """Prints the perplexity, and returns the largest activation in the residual stream."""
    output = model(ids, labels=ids, output_hidden_states=True)
    peak = max(float(stream.abs().max()) for stream in output.hidden_states)
    print(f"{name}: perplexity {output.loss.exp():.1f}, largest activation {peak:.0f}", flush=True)
    return peak


@torch.no_grad()
def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("checkpoint", type=Path, help="SmolLM2-135M's folder")
    parser.add_argument("out", type=Path, help="receives a folder smollm2-as-LAYOUT for each layout")
    parser.add_argument("layouts", nargs="+", choices=["qwen3", "gemma2"])
    args = parser.parse_args()

    source = AutoModelForCausalLM.from_pretrained(args.checkpoint, dtype=torch.float32)
    calibration = torch.tensor(corpus.sequences(args.checkpoint, corpus.CALIBRATION, 128)[:8:2])
    held_out = torch.tensor(corpus.sequences(args.checkpoint, corpus.HELD_OUT, 256)[:1])
    report("original", source, held_out)
    for layout in args.layouts:
        model = convert(source, layout)
        fit(model, layout, calibration)
        if report(layout, model, held_out) < MASSIVE:
            raise SystemExit("the massive activation was lost")
        folder = args.out / f"smollm2-as-{layout}"
        model.save_pretrained(folder)
        for name in ("tokenizer.json", "tokenizer_config.json", "generation_config.json"):
            shutil.copyfile(args.checkpoint / name, folder / name)


if __name__ == "__main__":
    main()
