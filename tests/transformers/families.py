"""Writes the reference data of shard/model/tests/families: tiny random checkpoints, and their logits in transformers.

Run it by hand after adding a case. It needs torch, transformers and accelerate.
"""

import json
import shutil
from copy import deepcopy
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import torch
from safetensors.torch import load_file, save_file
from transformers import AutoConfig, AutoModelForCausalLM, AutoModelForImageTextToText

Settings = dict[str, Any]

OUT = Path(__file__).resolve().parents[2] / "shard/model/tests/families"
IDS = [3, 1, 4, 1, 5, 7, 2, 6, 5, 3, 0, 2]
SHAPE = {"vocab_size": 8, "hidden_size": 16, "intermediate_size": 12, "num_hidden_layers": 2}
SHAPE |= {"num_attention_heads": 2, "num_key_value_heads": 1, "max_position_embeddings": 4096}
NO_TOKENS = dict.fromkeys(["bos_token_id", "eos_token_id", "pad_token_id"])
MULTIPLIERS = {"embedding_multiplier": 3, "attention_multiplier": 0.2, "residual_multiplier": 0.22, "logits_scaling": 0.6}
WINDOW = {"use_sliding_window": True, "sliding_window": 4}


def yarn(**settings: float) -> Settings:
    return {"rope_theta": 50.0, "rope_scaling": {"rope_type": "yarn", "factor": 4.0} | settings}


YARN = yarn(original_max_position_embeddings=256)
SCOUT_ROPE = {"rope_type": "llama3", "factor": 16.0, "low_freq_factor": 1.0, "high_freq_factor": 1.0}
LLAMA4 = {"head_dim": 8, "num_local_experts": 3, "no_rope_layer_interval": 2, "intermediate_size_mlp": 20}
GEMMA3 = {"head_dim": 12, "query_pre_attn_scalar": 9, "sliding_window": 4, "sliding_window_pattern": 2}
GPT_OSS = {"model_type": "gpt_oss", "head_dim": 8, "num_local_experts": 3, "num_experts_per_tok": 2}
MXFP4 = {"quantization_config": {"quant_method": "mxfp4", "dequantize": True}}
VISION = {"hidden_size": 4, "intermediate_size": 4, "num_hidden_layers": 0, "num_attention_heads": 1}
VISION |= {"image_size": 4, "patch_size": 2}
VISION |= dict.fromkeys(["vision_output_dim", "projector_input_dim", "projector_output_dim"], 4)
QWEN_VISION = {"depth": 0, "hidden_size": 4, "embed_dim": 4, "out_hidden_size": 16, "num_heads": 1, "patch_size": 2}
QWEN_VISION |= {"num_position_embeddings": 4}
MROPE = {"rope_scaling": {"type": "mrope", "mrope_section": [2, 1, 1]}}
ALTERNATING = {"sliding_window": 4, "layer_types": ["sliding_attention", "full_attention"]}
GEMMA4 = ALTERNATING | {"head_dim": 6, "global_head_dim": 16, "hidden_size_per_layer_input": 0, "num_key_value_heads": 2}
GEMMA4 |= {"pad_token_id": 0}
GEMMA4_EXPERTS = {"enable_moe_block": True, "num_experts": 5, "top_k_experts": 2, "moe_intermediate_size": 4}
SIGMOID = {"n_routed_experts": 6, "num_experts_per_tok": 2, "moe_intermediate_size": 4, "first_k_dense_replace": 1}
LATENTS = {"q_lora_rank": 12, "kv_lora_rank": 8, "qk_rope_head_dim": 6, "qk_nope_head_dim": 4, "num_key_value_heads": 2}
HYBRID = {"head_dim": 16, "layer_types": ["linear_attention", "full_attention"], "linear_num_key_heads": 2}
HYBRID |= {"linear_num_value_heads": 6, "linear_key_head_dim": 8, "linear_value_head_dim": 8}
HYBRID_MOE = HYBRID | {"num_experts": 4, "num_experts_per_tok": 2, "moe_intermediate_size": 4}
HYBRID_MOE |= {"shared_expert_intermediate_size": 8}
# The text is as long as the indexer allows without choosing.
INDEXER = {"index_topk": len(IDS), "index_head_dim": 8, "index_n_heads": 2, "v_head_dim": 12}
EXPERTS = {"num_experts": 4, "num_experts_per_tok": 2, "moe_intermediate_size": 4, "head_dim": 8}
GRANITE4 = {"model_type": "granitemoehybrid", "layer_types": ["attention"] * 2, "shared_intermediate_size": 6, "mamba_n_heads": 2}
GRANITE4 |= MULTIPLIERS | {"position_embedding_type": "rope"}
MIMO = {"n_routed_experts": 4, "num_experts_per_tok": 2, "moe_intermediate_size": 4, "head_dim": 12, "v_head_dim": 8}
MIMO |= {"model_type": "mimo_v2_flash", "num_attention_heads": 4, "sliding_window_size": 4}
MIMO_ROPE = {
    "full_attention": {"rope_type": "default", "rope_theta": 30.0, "partial_rotary_factor": 0.5},
    "sliding_attention": {"rope_type": "default", "rope_theta": 7.0, "partial_rotary_factor": 0.7},
}
MIMO_SPARSE = {"mlp_layer_types": ["sparse"] * 2, "attention_bias": True, "rms_norm_eps": 0.01}
MIMO_SPARSE |= {"rope_parameters": {kind: rope | {"partial_rotary_factor": 0.5} for kind, rope in MIMO_ROPE.items()}}
LONGROPE = {"type": "longrope", "short_factor": [1.0, 1.5, 2.0], "long_factor": [3.0] * 3}


def wrapping(text: Settings, vision: Settings) -> Settings:
    return {"text_config": SHAPE | NO_TOKENS | text, "vision_config": vision}


def with_vision(text: Settings) -> Settings:
    return {"text_config": SHAPE | NO_TOKENS | text, "vision_config": VISION, "mm_tokens_per_image": 1}


# For each checkpoint, named by default after its model type: its settings, then changes that are tried with the same weights.
FAMILIES: dict[str, list[Settings]] = {
    "granite": [
        {},
        MULTIPLIERS,
        YARN,
        yarn(mscale=2.0, mscale_all_dim=0.5),
        yarn(original_max_position_embeddings=64, beta_fast=8, beta_slow=2, truncate=False, attention_factor=0.9),
    ],
    "granitemoe": [{"num_local_experts": 5, "tie_word_embeddings": True} | MULTIPLIERS],
    "mixtral": [{"num_local_experts": 3}, {"sliding_window": 4, "num_experts_per_tok": 1}],
    "qwen3_moe": [
        {"num_experts": 4, "num_experts_per_tok": 3, "moe_intermediate_size": 4, "head_dim": 12},
        {"norm_topk_prob": True} | WINDOW | YARN,
    ],
    "olmoe": [{"num_experts": 4, "num_experts_per_tok": 2, "num_attention_heads": 4, "num_key_value_heads": 2}],
    "qwen3_5_text": [
        HYBRID,
        {"layer_types": None, "full_attention_interval": 2, "partial_rotary_factor": 0.5, "rms_norm_eps": 0.01},
        YARN,
    ],
    "qwen3_5_moe_text": [HYBRID_MOE | {"linear_num_key_heads": 3}],
    "qwen3_5": [wrapping(HYBRID, QWEN_VISION) | {"tie_word_embeddings": True}],
    "qwen3_5_moe": [wrapping(HYBRID_MOE, QWEN_VISION)],
    "qwen3_next": [HYBRID_MOE, {"norm_topk_prob": False}],
    "gemma3_text": [
        GEMMA3,
        {"rope_local_base_freq": 30.0, "rope_scaling": {"rope_type": "linear", "factor": 8.0}},
        {"attn_logit_softcapping": 1.0, "final_logit_softcapping": 2.0} | YARN,
    ],
    "smollm3": [{"no_rope_layer_interval": 2}, {"no_rope_layers": [0, 1]} | WINDOW | YARN],
    "gemma3": [with_vision(GEMMA3 | {"final_logit_softcapping": 2.0})],
    # Scout's layout. The last change has the shortest chunk and temperature step that leave the text unaffected.
    "llama4_text": [
        LLAMA4,
        {"no_rope_layers": [], "rope_scaling": SCOUT_ROPE | {"original_max_position_embeddings": 64}},
        {"no_rope_layers": [0, 1], "attention_chunk_size": len(IDS), "floor_scale": len(IDS) + 1},
    ],
    # Maverick's layout.
    "llama4": [with_vision(LLAMA4 | {"interleave_moe_layer_step": 2, "use_qk_norm": False})],
    "gpt_oss": [GPT_OSS, {"sliding_window": 4, "swiglu_limit": 1.0, "swiglu_alpha": 1.2} | YARN],
    "gpt_oss_mxfp4": [GPT_OSS | MXFP4 | {"hidden_size": 32, "intermediate_size": 64, "num_hidden_layers": 1}],
    "llama": [{"attention_bias": True}],
    "phi3": [{"partial_rotary_factor": 0.75}, {"rope_scaling": LONGROPE, "original_max_position_embeddings": 64}],
    "qwen3_mixed": [{"model_type": "qwen3_moe", "num_experts": 8, "moe_intermediate_size": 4, "mlp_only_layers": [0]}],
    "granitemoeshared": [{"num_local_experts": 3, "shared_intermediate_size": 6, "attention_bias": True} | MULTIPLIERS],
    "gemma": [{"head_dim": 12, "hidden_act": "gelu"}],
    "ministral": [ALTERNATING | {"head_dim": 8}],
    "ministral3": [{"head_dim": 8}],
    "ernie4_5": [{"head_dim": 8}],
    "seed_oss": [{"head_dim": 8}],
    "glm": [{"head_dim": 12}],
    "glm4": [{"head_dim": 12}, YARN],
    "glm4_moe": [SIGMOID | {"head_dim": 12, "use_qk_norm": True, "attention_bias": True}, YARN],
    "glm4_moe_lite": [SIGMOID | LATENTS | {"v_head_dim": 12}],
    "deepseek_v3": [
        SIGMOID | LATENTS | {"v_head_dim": 4, "n_routed_experts": 12, "n_group": 4, "topk_group": 2, "first_k_dense_replace": 0},
        {"n_group": 2, "topk_group": 1, "rope_interleave": False} | yarn(mscale=2.0, mscale_all_dim=0.5),
    ],
    "deepseek_v32": [SIGMOID | LATENTS | INDEXER | {"n_group": 1, "topk_group": 1}, yarn(mscale=1.0, mscale_all_dim=1.0)],
    "glm_moe_dsa": [SIGMOID | LATENTS | INDEXER | {"indexer_types": ["full", "shared"]}],
    "hy_v3": [EXPERTS | {"num_shared_experts": 2}, {"router_scaling_factor": 1.5} | YARN],
    "minimax_m2": [
        {"num_local_experts": 4, "num_experts_per_tok": 2, "head_dim": 12, "rotary_dim": 6, "rope_theta": 50.0},
        {"rotary_dim": 12},
    ],
    "mimo_v2_flash": [MIMO, {"rope_parameters": MIMO_ROPE, "attention_value_scale": None, "routed_scaling_factor": 2.0}],
    # Without a dense layer, the model is not sliced.
    "mimo_sparse": [MIMO | MIMO_SPARSE | {"layer_types": ["full_attention", "sliding_attention"]}],
    "granite4_dense": [GRANITE4 | {"num_local_experts": 0, "num_experts_per_tok": 0}, {"position_embedding_type": "nope"}],
    "granite4_experts": [GRANITE4 | {"num_local_experts": 3}],
    "qwen3_vl_moe": [wrapping(EXPERTS | {"mlp_only_layers": [0]}, QWEN_VISION | {"deepstack_visual_indexes": []})],
    "gemma4_text": [GEMMA4 | {"attention_k_eq_v": True, "num_global_key_value_heads": 1}, {"rms_norm_eps": 0.1}],
    "gemma4_moe": [GEMMA4 | GEMMA4_EXPERTS | {"model_type": "gemma4_text"}, {"rms_norm_eps": 0.1, "top_k_experts": 3}],
    "gemma4": [wrapping(GEMMA4 | {"final_logit_softcapping": 2.0}, VISION | {"position_embedding_size": 4})],
    "gemma4_unified": [wrapping(GEMMA4, {"patch_size": 1, "mm_embed_dim": 4, "mm_posemb_size": 4, "output_proj_dims": 4})],
    "mistral3": [wrapping({"model_type": "mistral", "head_dim": 8}, VISION | {"model_type": "pixtral"})],
    "llava": [wrapping({"model_type": "qwen2"}, VISION | {"model_type": "clip_vision_model"})],
    "idefics3": [wrapping({}, VISION)],
    "smolvlm": [wrapping({}, VISION)],
    # The text model's settings are at the top level, as in the published checkpoints.
    "qwen2_vl": [MROPE | {"vision_config": QWEN_VISION}],
    "qwen2_5_vl": [wrapping(MROPE, QWEN_VISION)],
    "qwen3_vl": [wrapping({"head_dim": 8}, QWEN_VISION | {"deepstack_visual_indexes": []})],
}
# These are also saved with the names and the stacked experts that transformers has in memory.
UNCONVERTED = ["deepseek_v3", "granitemoe", "hy_v3", "mimo_v2_flash", "minimax_m2", "mixtral", "qwen3_moe", "qwen3_5_moe"]


def model_class(settings: Settings) -> Any:
    return AutoModelForImageTextToText if "vision_config" in settings else AutoModelForCausalLM


def replace_experts_with_mxfp4(path: Path) -> None:
    tensors = load_file(path)
    for name in [name for name in tensors if name.endswith("_proj")]:
        experts, inputs, outputs = tensors.pop(name).shape
        tensors[f"{name}_blocks"] = torch.randint(256, (experts, outputs, inputs // 32, 16), dtype=torch.uint8)
        tensors[f"{name}_scales"] = torch.randint(122, 126, (experts, outputs, inputs // 32), dtype=torch.uint8)
    save_file(tensors, path)


def write_checkpoint(settings: Settings, folder: Path, is_converted: bool = True) -> None:
    torch.manual_seed(0)
    floats = {name: deepcopy(value) for name, value in settings.items() if name not in MXFP4}
    model = model_class(settings).from_config(AutoConfig.for_model(**floats))
    for weight in model.parameters():
        weight += 0.3 * torch.randn_like(weight)
    for name, buffer in model.named_buffers():
        if name.endswith(("layer_scalar", "e_score_correction_bias")):
            buffer.uniform_(0.05, 0.5)
    model.bfloat16().save_pretrained(folder, save_original_format=is_converted)
    if "quantization_config" in settings:
        replace_experts_with_mxfp4(folder / "model.safetensors")


def run(settings: Settings, folder: Path) -> Settings:
    """Returns the last token's logits, with the settings both as they are published and as transformers saves them."""
    (folder / "config.json").write_text(json.dumps(settings))
    model = model_class(settings).from_pretrained(folder, dtype=torch.float32, attn_implementation="eager")
    logits = model(torch.tensor([IDS]), use_cache=False).logits[0, -1].tolist()
    saved = json.loads(model.config.to_json_string())
    return {"configs": [settings, saved], "ids": IDS, "logits": [round(logit, 6) for logit in logits]}


@torch.no_grad()
def main() -> None:
    cases: list[Settings] = []
    for model_type, (own, *changes) in FAMILIES.items():
        settings = {"model_type": model_type} | ({} if "text_config" in own else SHAPE) | NO_TOKENS | own
        with TemporaryDirectory() as name:
            folder = Path(name)
            write_checkpoint(settings, folder)
            shutil.copyfile(folder / "model.safetensors", OUT / f"{model_type}.safetensors")
            cases.extend({"weights": model_type} | run(settings | change, folder) for change in [{}, *changes])
            if model_type in UNCONVERTED:
                write_checkpoint(settings, folder, is_converted=False)
                shutil.copyfile(folder / "model.safetensors", OUT / f"{model_type}_unconverted.safetensors")
                cases.append({"weights": f"{model_type}_unconverted"} | run(settings, folder))
    (OUT / "cases.jsonl").write_text("".join(json.dumps(case) + "\n" for case in cases))


if __name__ == "__main__":
    main()
