"""Moves SmolLM2's trained weights into the layout of Qwen3, Gemma 2 or Gemma 3, to test quantisation on them.

The gains of the added norms are fitted in one pass over the calibration text, so that each norm changes its input as
little as it can. The first token keeps an activation of at least 20,000 in the residual stream. Run it by hand; it needs
torch and transformers.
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
    if layout != "qwen3":
        settings["query_pre_attn_scalar"] = source.config.head_dim
    if layout == "gemma3_text":
        # The two kinds of layer get different frequencies, both close to the trained ones.
        rope = source.config.rope_parameters
        slower = rope | {"rope_theta": 1.1 * rope["rope_theta"]}
        settings["rope_parameters"] = {"sliding_attention": rope, "full_attention": slower}
    model = AutoModelForCausalLM.from_config(AutoConfig.for_model(layout, **settings), attn_implementation="eager")
    model.load_state_dict(source.state_dict() if layout == "qwen3" else gemma_weights(source), strict=False)
    return model.eval()


def normalise(x: Tensor) -> Tensor:
    return x * x.square().mean(-1, keepdim=True).rsqrt()


def best_gain(x: Tensor, target: Tensor) -> Tensor:
    """Returns the gain per channel with which the norm of `x` is closest to `target`, by least squares."""
    normed = normalise(x).flatten(0, -2)
    return (normed * target.flatten(0, -2)).sum(0) / normed.square().sum(0)


def fit_head_norm(offset: float, norm: Any, inputs: tuple[Tensor]) -> None:
    norm.weight.copy_(best_gain(inputs[0], inputs[0]) - offset)


def fit_post_norm(norm: Any, projection: Any, inputs: tuple[Tensor]) -> None:
    """Fits the norm after `projection` to all tokens but the first, and lets the first token's outliers through."""
    first, rest = inputs[0][:, 0], inputs[0][:, 1:]
    weight = projection.weight
    target = rest @ weight.T
    sizes = (first @ weight.T).abs().mean(0)
    if sizes.max() > MASSIVE / 2:
        # A norm bounds its outputs, so a massive channel needs small weights and a large gain, as in trained Gemmas.
        outputs = sizes.topk(MASSIVE_OUTPUTS).indices
        producers = first.abs().mean(0).topk(MASSIVE_INPUTS).indices
        rows = weight[outputs] * (3 * target.std() / sizes[outputs, None])
        weight[:, producers] = 0
        weight[outputs] = rows
    norm.weight.copy_(best_gain(rest @ weight.T, target) - 1)


def fit(model: Any, layout: str, ids: Tensor) -> None:
    hooks = []
    for layer in model.model.layers:
        attention = layer.self_attn
        if layout != "gemma2":
            hook = partial(fit_head_norm, float(layout != "qwen3"))
            hooks += [norm.register_forward_pre_hook(hook) for norm in (attention.q_norm, attention.k_norm)]
        if layout != "qwen3":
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
    parser.add_argument("layouts", nargs="+", choices=["qwen3", "gemma2", "gemma3_text"])
    args = parser.parse_args()

    source = AutoModelForCausalLM.from_pretrained(args.checkpoint, dtype=torch.float32)
    calibration = torch.tensor(corpus.sequences(args.checkpoint, corpus.CALIBRATION, 128)[:8:2])
    held_out = torch.tensor(corpus.sequences(args.checkpoint, corpus.HELD_OUT, 256)[:1])
    report("original", source, held_out)
    for layout in args.layouts:
        model = convert(source, layout)
        fit(model, layout, calibration)
        report(layout, model, held_out)
        folder = args.out / f"smollm2-as-{layout}"
        model.save_pretrained(folder)
        for name in ("tokenizer.json", "tokenizer_config.json", "generation_config.json"):
            shutil.copyfile(args.checkpoint / name, folder / name)


if __name__ == "__main__":
    main()
