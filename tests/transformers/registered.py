"""Measures registered integer models against transformers, on tiny random weights of the newer families.

Usage: registered.py OBELYSK [NAME...]. Prints the median error of a text's log-probabilities for each family, and fails if
one exceeds the limit. That median is over several seeds, because one near tie in a router can disturb a whole text. The
script also proves and verifies an answer of each family. It needs torch, transformers and accelerate.
"""

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import torch
from families import QWEN_VISION, Settings, model_class
from transformers import AutoConfig

POCKET = Path(__file__).resolve().parents[2] / "configs/pocket"
LIMIT_NATS = 0.002
SEEDS = 5
TEXT_CHARACTERS = 640
SHAPE = {"vocab_size": 2048, "hidden_size": 64, "intermediate_size": 128, "num_hidden_layers": 2, "num_attention_heads": 4}
SHAPE |= {"num_key_value_heads": 2, "max_position_embeddings": 4096, "bos_token_id": 0, "eos_token_id": 1}
EXPERTS = SHAPE | {"head_dim": 16, "moe_intermediate_size": 48, "num_local_experts": 8, "num_experts_per_tok": 2}
LATENTS = {"q_lora_rank": 32, "kv_lora_rank": 32, "qk_nope_head_dim": 16, "qk_rope_head_dim": 16, "v_head_dim": 16}
INDEXED = EXPERTS | LATENTS | {"num_key_value_heads": 4, "first_k_dense_replace": 1, "n_group": 1, "topk_group": 1}
INDEXED |= {"index_topk": 256, "index_head_dim": 32, "index_n_heads": 2}
GRANITE = {"num_local_experts": 0, "shared_intermediate_size": 128, "layer_types": ["attention"] * 2, "mamba_n_heads": 2}
GRANITE |= {"embedding_multiplier": 12, "attention_multiplier": 0.25, "residual_multiplier": 0.22, "logits_scaling": 1.0}
FAMILIES: dict[str, Settings] = {
    "hy_v3": EXPERTS,
    "mimo_v2_flash": EXPERTS | {"head_dim": 24, "v_head_dim": 16, "sliding_window_size": 32},
    "minimax_m2": EXPERTS | {"intermediate_size": 48, "rotary_dim": 8},
    "qwen3_vl_moe": {"text_config": EXPERTS, "vision_config": QWEN_VISION | {"deepstack_visual_indexes": []}},
    "granitemoehybrid": SHAPE | GRANITE | {"position_embedding_type": "rope"},
    "deepseek_v32": INDEXED,
    "glm_moe_dsa": INDEXED,
}


def write_checkpoint(model_type: str, seed: int, folder: Path) -> Any:
    torch.manual_seed(seed)
    settings = FAMILIES[model_type]
    model = model_class(settings).from_config(AutoConfig.for_model(model_type, **settings), attn_implementation="eager")
    for name, weight in [*model.named_parameters(), *model.named_buffers()]:
        if not name.endswith("inv_freq"):
            weight.normal_(1.0 if "norm" in name else 0.0, 0.15)
    model.save_pretrained(folder)
    for name in ("tokenizer.json", "tokenizer_config.json", "calibration.txt"):
        shutil.copy(POCKET / name, folder)
    (folder / "eval.txt").write_text((POCKET / "eval.txt").read_text()[:600])
    return model.eval()


def token_errors(obelysk: str, model_type: str, seed: int, folder: Path) -> torch.Tensor:
    def run(*arguments: object) -> Any:
        command = [obelysk, *map(str, arguments), "--json"]
        result = subprocess.run(
            command, env=os.environ | {"OBELYSK_HOME": str(folder / "home")}, capture_output=True, check=False
        )
        if result.returncode:
            sys.exit(f"{model_type}: {result.stderr.decode()}")
        return json.loads(result.stdout)

    model = write_checkpoint(model_type, seed, folder / "model")
    run("model", "register", folder / "model", "--name", "tiny")
    if seed == 0:
        run("prove", "--model", "tiny", "--prompt", "In the beginning", "--max-tokens", 4, "--out", folder / "proof.obk")
        run("verify", folder / "proof.obk", "--model", "tiny", "--prompt", "In the beginning")
    text = (POCKET / "eval.txt").read_text()[:TEXT_CHARACTERS]
    ids = run("tokenize", "--model", "tiny", "--prompt", text)["ids"][0]
    ours = torch.tensor([token["logprob"] for token in run("score", "--model", "tiny", "--text", text)["scores"][0]["tokens"]])
    logits = model(torch.tensor([ids]), use_cache=False).logits[0, :-1]
    theirs = logits.log_softmax(-1)[range(len(ids) - 1), ids[1:]]
    return (ours - theirs).abs()


@torch.no_grad()
def main() -> None:
    medians = []
    for model_type in sys.argv[2:] or FAMILIES:
        errors = []
        for seed in range(SEEDS):
            with TemporaryDirectory() as folder:
                errors.append(token_errors(sys.argv[1], model_type, seed, Path(folder)))
        medians.append(float(torch.cat(errors).median()))
        by_seed = ", ".join(f"{own.median():.4f}" for own in errors)
        print(f"{model_type}: {medians[-1]:.4f} nats; by seed {by_seed}", flush=True)
    sys.exit(max(medians) > LIMIT_NATS)


if __name__ == "__main__":
    main()
