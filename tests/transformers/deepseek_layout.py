"""Rearranges SmolLM2's weights as latent attention and routed experts, for transplant.py.

The fast rotary pairs of all key heads form the shared key, and the slow pairs stop rotating. In late layers, the weakest
inner channels become routed experts, and the others the shared expert.
"""

from typing import Any

import torch
from torch import Tensor

ROTATED_PAIRS = 16
EXPERTS = 8
EXPERT_CHANNELS = 64
DENSE_LAYERS = 15


def settings(source: Any) -> dict[str, Any]:
    groups, dim, theta = source.num_key_value_heads, source.head_dim, source.rope_parameters["rope_theta"]
    pairs = groups * ROTATED_PAIRS
    # These factors give each key head's pairs their original frequencies.
    factors = [theta ** (2 * (i % ROTATED_PAIRS) / dim - i / pairs) for i in range(pairs)]
    rope = {"rope_type": "longrope", "rope_theta": theta, "short_factor": factors, "long_factor": factors}
    return {
        "rope_parameters": rope | {"original_max_position_embeddings": source.max_position_embeddings},
        "head_dim": 2 * pairs,
        "num_key_value_heads": source.num_attention_heads,
        "q_lora_rank": source.hidden_size,
        "kv_lora_rank": groups * 2 * (dim - ROTATED_PAIRS),
        "qk_rope_head_dim": 2 * pairs,
        "qk_nope_head_dim": dim - 2 * ROTATED_PAIRS,
        "v_head_dim": dim,
        "first_k_dense_replace": DENSE_LAYERS,
        "moe_intermediate_size": EXPERT_CHANNELS,
        "n_shared_experts": source.intermediate_size // EXPERT_CHANNELS - EXPERTS,
        "n_routed_experts": EXPERTS,
        "n_group": 4,
        "topk_group": 3,
        "num_experts_per_tok": 5,
        "routed_scaling_factor": 5.0,
    }


def attention(source: Any) -> dict[str, Tensor]:
    dim, copies, width = source.head_dim, source.num_key_value_groups, source.config.hidden_size

    def split(weight: Tensor) -> tuple[Tensor, Tensor]:
        """Returns each head's fast and slow pairs, with the two channels of a pair side by side."""
        heads = weight.view(-1, 2, dim // 2, width).transpose(1, 2).flatten(1, 2)
        return heads[:, : 2 * ROTATED_PAIRS], heads[:, 2 * ROTATED_PAIRS :]

    (fast_q, slow_q), (fast_k, slow_k) = split(source.q_proj.weight), split(source.k_proj.weight)
    groups = len(fast_k)
    own_group = torch.eye(groups).repeat_interleave(copies, 0)[:, :, None, None]
    queries = torch.cat([slow_q, (own_group * fast_q[:, None]).flatten(1, 2)], 1)
    latent = torch.cat([slow_k, source.v_proj.weight.view(groups, dim, width)], 1).flatten(0, 1)
    # Random bases make the matrices on both sides of a latent dense, as trained ones are.
    q_basis, kv_basis = (torch.linalg.qr(torch.randn(size, size)).Q for size in (width, len(latent)))
    return {
        "q_a_proj.weight": q_basis.T,
        "q_b_proj.weight": queries.flatten(0, 1) @ q_basis * (queries.shape[1] / dim) ** 0.5,
        "kv_a_proj_with_mqa.weight": torch.cat([kv_basis.T @ latent, fast_k.flatten(0, 1)]),
        "kv_b_proj.weight": kv_basis.unflatten(0, (groups, -1)).repeat_interleave(copies, 0).flatten(0, 1),
    }


def experts(source: Any) -> dict[str, Tensor]:
    gate, up, down = source.gate_proj.weight, source.up_proj.weight, source.down_proj.weight
    order = (gate.norm(dim=1) * up.norm(dim=1) * down.norm(dim=0)).argsort()
    routed, shared = order[: EXPERTS * EXPERT_CHANNELS].view(EXPERTS, -1), order[EXPERTS * EXPERT_CHANNELS :]
    return {
        "gate.weight": gate[routed].sum(1) / EXPERT_CHANNELS**0.5,
        "gate.e_score_correction_bias": 3 + 0.1 * torch.rand(EXPERTS),
        "experts.gate_up_proj": torch.cat([gate[routed], up[routed]], 1),
        "experts.down_proj": down[:, routed].transpose(0, 1),
        "shared_experts.gate_proj.weight": gate[shared],
        "shared_experts.up_proj.weight": up[shared],
        "shared_experts.down_proj.weight": down[:, shared],
    }


def weights(source: Any) -> dict[str, Tensor]:
    torch.manual_seed(0)
    tensors = dict(source.state_dict())
    for index, layer in enumerate(source.model.layers):
        tensors |= {f"model.layers.{index}.self_attn.{name}": value for name, value in attention(layer.self_attn).items()}
        if index >= DENSE_LAYERS:
            tensors |= {f"model.layers.{index}.mlp.{name}": value for name, value in experts(layer.mlp).items()}
    return tensors
