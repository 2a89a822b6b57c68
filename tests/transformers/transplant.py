"""Moves SmolLM2's trained weights into the layout of Qwen3, Gemma or DeepSeek-V3, to test quantisation on them.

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
import deepseek_layout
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
# Gemma 4's even layers multiply the stream by this, and the odd ones undo it.
LAYER_SCALAR = 0.3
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


def gemma_weights(source: Any, gain_offset: float) -> dict[str, Tensor]:
    """Compensates for Gemma's scaled embedding, its GELU and the offset that it adds to gains."""
    root = source.config.hidden_size**0.5
    factors = {"embed_tokens": 1 / root, "lm_head": 1 / root, "norm": root}
    factors |= {"gate_proj": 1 / GELU_SCALE, "up_proj": GELU_SCALE}
    weights = {}
    for name, value in source.state_dict().items():
        module = name.split(".")[-2]
        offset = gain_offset * module.endswith("norm")
        weights[name.replace("post_attention", "pre_feedforward")] = value * factors.get(module, 1) - offset
    return weights


def gemma4_settings(source: Any) -> dict[str, Any]:
    """The last layer's heads are twice as wide, and their first pairs keep the original frequencies."""
    full = {"rope_type": "proportional", "partial_rotary_factor": 0.5, "rope_theta": source.rope_parameters["rope_theta"] ** 2}
    return {
        "hidden_size_per_layer_input": 0,
        "global_head_dim": 2 * source.head_dim,
        "layer_types": ["sliding_attention"] * (source.num_hidden_layers - 1) + ["full_attention"],
        "rope_parameters": {"sliding_attention": source.rope_parameters, "full_attention": full},
    }


def gemma4_weights(source: Any) -> dict[str, Tensor]:
    """Folds the factor on scores into the queries, and pads the last layer's heads."""
    weights = gemma_weights(source, 0)
    dim = source.config.head_dim
    for name in weights:
        if "q_proj" in name:
            weights[name] /= dim**0.5
        if f"layers.{source.config.num_hidden_layers - 1}.self_attn" in name:
            axis = int("o_proj" in name)
            halves = weights[name].unflatten(axis, (-1, dim // 2))
            weights[name] = torch.cat([halves, 0 * halves], axis + 1).flatten(axis, axis + 1)
    return weights


def convert(source: Any, layout: str) -> Any:
    settings = {name: getattr(source.config, name) for name in SHARED_SETTINGS}
    weights = source.state_dict()
    if layout == "gemma2":
        settings["query_pre_attn_scalar"] = source.config.head_dim
        weights = gemma_weights(source, 1)
    elif layout == "gemma4_text":
        settings |= gemma4_settings(source.config)
        weights = gemma4_weights(source)
    elif layout == "deepseek_v3":
        settings |= deepseek_layout.settings(source.config)
        weights = deepseek_layout.weights(source)
    model = AutoModelForCausalLM.from_config(AutoConfig.for_model(layout, **settings), attn_implementation="eager")
    model.load_state_dict(weights, strict=False)
    return model.eval()


def normalise(x: Tensor, eps: float) -> Tensor:
    return x * (x.square().mean(-1, keepdim=True) + eps).rsqrt()


def best_gain(normed: Tensor, target: Tensor) -> Tensor:
    """Returns the gain per channel that brings `normed` closest to `target`, by least squares."""
    return (normed * target).flatten(0, -2).sum(0) / normed.square().flatten(0, -2).sum(0).clamp(min=1e-30)


def fit_head_norm(norm: Any, inputs: tuple[Tensor]) -> None:
    norm.weight.copy_(best_gain(normalise(inputs[0], 0), inputs[0]))


def fit_value_norm(attention: Any, projection: Any, inputs: tuple[Tensor]) -> None:
    """Scales the values like a branch, because the first token's must stay small. The output projection takes the gains."""
    eps = attention.config.rms_norm_eps
    values = (inputs[0] @ projection.weight.T).unflatten(-1, (-1, attention.head_dim))
    scale = (BRANCH_POWER * eps / values.square().mean(-1).max()).sqrt()
    projection.weight *= scale
    gains = best_gain(normalise(scale * values, eps).flatten(-2), values.flatten(-2)).view(-1, attention.head_dim)
    attention.o_proj.weight *= gains.repeat_interleave(attention.num_key_value_groups, 0).flatten()


def fit_kv_latent(norm: Any, projection: Any, inputs: tuple[Tensor]) -> None:
    """Scales the latent of keys and values like a branch, for the same reason."""
    weight = projection.weight[: len(norm.weight)]
    latent = inputs[0] @ weight.T
    scale = (norm.variance_epsilon / latent.square().mean(-1).max()).sqrt()
    weight *= scale
    norm.weight.copy_(best_gain(normalise(scale * latent, norm.variance_epsilon), latent))


def fit_post_norm(norm: Any, eps: float, gain_offset: float, projection: Any, inputs: tuple[Tensor]) -> None:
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
    scale = (BRANCH_POWER * eps / branch.square().mean(-1).max()).sqrt()
    weight *= scale
    norm.weight.copy_(best_gain(normalise(scale * branch[:, 1:], eps), target[:, 1:]) - gain_offset)


def fit(model: Any, layout: str, ids: Tensor) -> None:
    hooks = []
    for layer in model.model.layers:
        attention = layer.self_attn
        norms = [getattr(attention, name) for name in ("q_norm", "k_norm", "q_a_layernorm") if hasattr(attention, name)]
        hooks.extend(norm.register_forward_pre_hook(fit_head_norm) for norm in norms)
        if layout == "gemma4_text":
            hooks.append(attention.v_proj.register_forward_pre_hook(partial(fit_value_norm, attention)))
        if layout == "deepseek_v3":
            hook = partial(fit_kv_latent, attention.kv_a_layernorm)
            hooks.append(attention.kv_a_proj_with_mqa.register_forward_pre_hook(hook))
        if layout.startswith("gemma"):
            for projection, norm in (
                (attention.o_proj, layer.post_attention_layernorm),
                (layer.mlp.down_proj, layer.post_feedforward_layernorm),
            ):
                hook = partial(fit_post_norm, norm, model.config.rms_norm_eps, float(layout == "gemma2"))
                hooks.append(projection.register_forward_pre_hook(hook))
    model.model(ids)
    for handle in hooks:
        handle.remove()
    if layout == "gemma4_text":
        for even, odd in zip(model.model.layers[::2], model.model.layers[1::2], strict=True):
            even.layer_scalar *= LAYER_SCALAR
            odd.layer_scalar /= LAYER_SCALAR
            odd.post_attention_layernorm.weight *= LAYER_SCALAR
            odd.post_feedforward_layernorm.weight *= LAYER_SCALAR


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
    parser.add_argument("layouts", nargs="+", choices=["qwen3", "gemma2", "gemma4_text", "deepseek_v3"])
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
