"""The pocket hybrid: a small Qwen3.5, with three layers of the gated delta rule and one of gated attention.

Published hybrids have heads that hardly write and heads that hardly forget. Both are hard for integer arithmetic, and a short
training run would grow neither. So each delta layer is given them: a penalty holds their gates near the targets below.
"""

import json
import math
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor, nn
from transformers import Qwen3_5ForCausalLM, Qwen3_5TextConfig

CONFIG: dict[str, Any] = {
    "architectures": ["Qwen3_5ForCausalLM"],
    "model_type": "qwen3_5_text",
    "hidden_size": 128,
    "intermediate_size": 384,
    "num_hidden_layers": 4,
    "layer_types": ["linear_attention", "linear_attention", "linear_attention", "full_attention"],
    "num_attention_heads": 2,
    "num_key_value_heads": 1,
    "head_dim": 64,
    "linear_num_key_heads": 2,
    "linear_num_value_heads": 4,
    "linear_key_head_dim": 32,
    "linear_value_head_dim": 32,
    "linear_conv_kernel_dim": 4,
    "vocab_size": 2048,
    "max_position_embeddings": 16384,
    "hidden_act": "silu",
    "rms_norm_eps": 1e-6,
    "rope_parameters": {
        "rope_type": "default",
        "rope_theta": 10000000.0,
        "partial_rotary_factor": 0.25,
        "mrope_interleaved": True,
        "mrope_section": [3, 3, 2],
    },
    "attention_bias": False,
    "tie_word_embeddings": True,
    "bos_token_id": 0,
    "eos_token_id": 1,
    "dtype": "float16",
}

# Each value head's decay at the start of training, in nats for a token. The slow heads are held there.
RATES = [0.3, 1e-3, 0.03, 1e-4]
SLOW_HEADS, QUIET_HEADS = [1, 3], [2, 3]
QUIET_STRENGTH = 0.002
PENALTY = 0.02
# The softplus that multiplies a head's rate, where its projection gives 0.
STEP = 0.05
# The strength's projection has no bias, so the embedding's first channel starts as a constant for it to read.
CONSTANT = 0.1


class Hybrid(nn.Module):
    """Token ids (rows, length) to logits (rows, length, vocabulary)."""

    def __init__(self) -> None:
        super().__init__()
        self.config = CONFIG
        self.causal = Qwen3_5ForCausalLM(Qwen3_5TextConfig(**CONFIG)).float()
        self.mixers = [layer.linear_attn for layer in self.model.layers if hasattr(layer, "linear_attn")]
        # The last pass's inputs of the decay's softplus, and of the strength's sigmoid: (tokens, heads) for each layer.
        self.decays: list[Tensor] = []
        self.strengths: list[Tensor] = []
        with torch.no_grad():
            self.model.embed_tokens.weight[:, 0] = CONSTANT
            for mixer in self.mixers:
                self._prepare(mixer)

    @property
    def model(self) -> Any:
        return self.causal.model

    def _prepare(self, mixer: Any) -> None:
        mixer.dt_bias.fill_(math.log(math.expm1(STEP)))
        mixer.A_log.copy_((torch.tensor(RATES) / STEP).log())
        mixer.conv1d.weight.uniform_(-0.5, 0.5)
        mixer.in_proj_b.weight[QUIET_HEADS, 0] = -1.3
        mixer.in_proj_a.register_forward_hook(lambda _m, _x, a: self.decays.append(a.float().flatten(0, 1) + mixer.dt_bias))
        mixer.in_proj_b.register_forward_hook(lambda _m, _x, b: self.strengths.append(b.float().flatten(0, 1)))

    def forward(self, ids: Tensor, _fake_quant: bool = False) -> Tensor:
        """A hybrid has no int8 form, so its weights are never rounded."""
        self.decays.clear()
        self.strengths.clear()
        return self.causal(ids, use_cache=False).logits

    def rates(self) -> Tensor:
        """Returns the last pass's decays in nats, as (layers, tokens, heads)."""
        return torch.stack([m.A_log.exp() * F.softplus(a) for m, a in zip(self.mixers, self.decays, strict=True)])

    def penalty(self) -> Tensor:
        """Returns how far the quiet and the slow heads were from their targets in the last pass."""
        quiet = torch.stack(self.strengths)[..., QUIET_HEADS] - math.log(QUIET_STRENGTH / (1 - QUIET_STRENGTH))
        slow = (self.rates() / torch.tensor(RATES))[..., SLOW_HEADS].log()
        return PENALTY * (quiet.square().mean() + slow.square().mean())

    def weights(self) -> dict[str, Tensor]:
        return {f"model.{name}": value for name, value in self.model.state_dict().items()}


@torch.no_grad()
def report(model: Hybrid, ids: list[int]) -> None:
    """Prints the loss on one long text, and the 1st, 50th and 99th percentile of each head's strength and decay."""
    row = torch.tensor([[0, *ids[:8191]]])
    losses = F.cross_entropy(model(row)[0, :-1], row[0, 1:], reduction="none")
    print(json.dumps({"loss": losses.mean().item(), "loss of the last 1,024": losses[-1024:].mean().item()}))
    points = torch.tensor([0.01, 0.5, 0.99])
    strengths, rates = torch.stack(model.strengths).sigmoid(), model.rates()
    for layer in range(len(model.mixers)):
        for head in range(len(RATES)):
            shown = [" ".join(f"{x:.2g}" for x in of[layer, :, head].quantile(points)) for of in (strengths, rates)]
            print(f"layer {layer} head {head}: strength {shown[0]}; decay {shown[1]}")
