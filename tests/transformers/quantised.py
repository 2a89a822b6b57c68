"""Writes the reference data of shard/model/tests/quantised: tiny checkpoints whose weights each format's own library
packed, and LoRA adapters that peft saved. With each goes what transformers computes from the weights as that library
dequantises or merges them.

Run it by hand, on a CPU, with the names of the cases to write, or with none for all. It needs torch, transformers,
accelerate, peft 0.22, compressed-tensors 0.21, nvidia-modelopt 0.49, autoawq 0.2.9 and gptqmodel 7.7. Only the case
`packed_act_order` needs compressed-tensors 0.12, because later releases dropped that order.
"""

import json
import shutil
import sys
from collections.abc import Callable
from copy import deepcopy
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, NamedTuple

import torch
from safetensors.torch import load_file, save_file
from torch import Tensor, nn
from transformers import AutoConfig, AutoModelForCausalLM

Settings = dict[str, Any]
Tensors = dict[str, Tensor]

OUT = Path(__file__).resolve().parents[2] / "shard/model/tests/quantised"
IDS = [3, 1, 4, 1, 5, 7, 2, 6, 5, 3, 0, 2]
SHAPE = {"vocab_size": 8, "hidden_size": 64, "intermediate_size": 32, "num_hidden_layers": 1, "head_dim": 16}
SHAPE |= {"num_attention_heads": 2, "num_key_value_heads": 2} | dict.fromkeys(["bos_token_id", "eos_token_id", "pad_token_id"])
LLAMA = SHAPE | {"model_type": "llama"}
MIXTRAL = SHAPE | {"model_type": "mixtral", "num_local_experts": 2}
LLAMA4 = SHAPE | {"model_type": "llama4_text", "num_local_experts": 2, "hidden_size": 32, "intermediate_size": 48}
GPT2 = {"model_type": "gpt2", "vocab_size": 8, "n_embd": 32, "n_inner": 64, "n_layer": 1, "n_head": 2, "n_positions": 32}
GPT2 |= dict.fromkeys(["bos_token_id", "eos_token_id"])
SMALL = {"hidden_size": 16, "intermediate_size": 12, "head_dim": 4, "num_hidden_layers": 2}
HY3 = SHAPE | SMALL | {"model_type": "hy_v3", "num_experts": 3, "num_experts_per_tok": 2, "moe_intermediate_size": 4}


class Quantised(NamedTuple):
    """A checkpoint's tensors and its `quantization_config`, and the floats that its library reads from them."""

    tensors: Tensors
    config: Settings
    floats: Tensors


def random_model(settings: Settings) -> Any:
    torch.manual_seed(0)
    model = AutoModelForCausalLM.from_config(AutoConfig.for_model(**settings))
    for weight in model.parameters():
        weight += 0.15 * torch.randn_like(weight)
    return model.bfloat16().eval()


def saved_tensors(model: Any) -> Tensors:
    with TemporaryDirectory() as folder:
        model.save_pretrained(folder)
        return {name: tensor.clone() for name, tensor in load_file(f"{folder}/model.safetensors").items()}


def quantise_matrices(model: Any, config: Settings, pack: Callable[[str, Tensor], tuple[Tensors, Tensor]]) -> Quantised:
    """`pack` returns a module's tensors, and its dequantised matrix as [outputs, inputs]."""
    floats = saved_tensors(model)
    tensors = dict(floats)
    for name, weight in list(floats.items()):
        is_gpt2 = name.startswith("transformer.h.")
        if weight.ndim != 2 or not (is_gpt2 or ".layers." in name) or name.endswith(".gate.weight"):
            continue
        module = name.removesuffix(".weight")
        parts, matrix = pack(module, (weight.T if is_gpt2 else weight).float())
        del tensors[name]
        tensors = {f"{module}.{part}": tensor for part, tensor in parts.items()} | tensors
        floats[name] = matrix.T if is_gpt2 else matrix
    return Quantised(tensors, config, floats)


def linear(weight: Tensor) -> nn.Linear:
    module = nn.Linear(weight.shape[1], weight.shape[0], bias=False)
    module.weight.data = weight
    return module


def choose_grid(weight: Tensor, groups: Tensor, bits: int) -> tuple[Tensor, Tensor, Tensor]:
    """Returns scales and zero points as [outputs, groups], and weights on their grid. Zero points cover their whole range."""
    shape = (weight.shape[0], int(groups.max()) + 1)
    scales = ((0.3 + 0.3 * torch.rand(shape)) / 2**bits).half().float()
    zeros = torch.randint(2**bits, shape).float()
    codes = (weight / scales[:, groups] + zeros[:, groups]).round().clamp(0, 2**bits - 1)
    return scales, zeros, (codes - zeros[:, groups]) * scales[:, groups]


def awq(model: Any) -> Quantised:
    from awq.models._config import AwqConfig
    from awq.modules.linear.gemm import WQLinear_GEMM
    from awq.utils.packing_utils import dequantize_gemm

    def pack(_: str, weight: Tensor) -> tuple[Tensors, Tensor]:
        scales, zeros, weight = choose_grid(weight, torch.arange(weight.shape[1]) // 16, 4)
        module = WQLinear_GEMM.from_linear(linear(weight), 4, 16, scales=scales.T, zeros=zeros.T)
        return module.state_dict(), dequantize_gemm(module.qweight, module.qzeros, module.scales.float(), 4, 16).T

    return quantise_matrices(model, AwqConfig(q_group_size=16).to_transformers_dict(), pack)


def gptq(model: Any, bits: int, group_size: int, checkpoint_format: str, desc_act: bool) -> Quantised:
    from gptqmodel.nn_modules.qlinear.torch import TorchLinear
    from gptqmodel.quantization.config import QuantizeConfig
    from gptqmodel.utils.model import convert_gptq_v1_to_v2_format_module, convert_gptq_v2_to_v1_format_module

    options = {"bits": bits, "group_size": group_size, "sym": False, "desc_act": desc_act}
    config = QuantizeConfig(format=checkpoint_format, offload_to_disk=False, **options)

    def pack(_: str, weight: Tensor) -> tuple[Tensors, Tensor]:
        outputs, inputs = weight.shape
        order = torch.randperm(inputs) if desc_act else torch.arange(inputs)
        groups = order // (inputs if group_size == -1 else group_size)
        scales, zeros, weight = choose_grid(weight, groups, bits)
        module = TorchLinear(in_features=inputs, out_features=outputs, **options)
        module.pack_original(linear(weight), scales, zeros, groups.int())
        if checkpoint_format == "gptq":
            convert_gptq_v2_to_v1_format_module(module, config)
        parts = {name: getattr(module, name).clone() for name in ("qweight", "qzeros", "scales", "g_idx")}
        if checkpoint_format == "gptq":
            convert_gptq_v1_to_v2_format_module(module, bits, torch.int32)
        module.scales = module.scales.float()
        return parts, module.dequantize_weight().T

    return quantise_matrices(model, {key: value for key, value in config.to_dict().items() if key != "meta"}, pack)


def compressed(model: Any, format_name: str, *schemes: Settings) -> Quantised:
    """With two schemes, the second is that of the feed-forward block."""
    from compressed_tensors.compressors import BaseCompressor
    from compressed_tensors.quantization import QuantizationArgs, QuantizationConfig, QuantizationScheme
    from compressed_tensors.quantization.lifecycle.forward import dequantize
    from compressed_tensors.quantization.utils import calculate_qparams, generate_gparam

    groups = {
        f"group_{index}": QuantizationScheme(targets=[target], weights=QuantizationArgs(**weights))
        for index, (target, weights) in enumerate(zip(["Linear", "re:.*mlp.*"], schemes, strict=False))
    }
    config = QuantizationConfig(config_groups=groups, format=format_name, quantization_status="compressed", ignore=["lm_head"])
    compressor = BaseCompressor.get_value_from_registry(format_name)

    def pack(module: str, weight: Tensor) -> tuple[Tensors, Tensor]:
        scheme = list(groups.values())[-1 if ".mlp." in module else 0]
        args = scheme.weights
        outputs, inputs = weight.shape
        order = torch.randperm(inputs) if args.actorder == "group" else torch.arange(inputs)
        rows, columns = args.block_structure or (1, args.group_size or inputs)
        blocks = weight[:, order].reshape(outputs // rows, rows, -1, columns)
        global_scale = generate_gparam(weight.min(), weight.max()) if args.strategy == "tensor_group" else None
        scale, zero = calculate_qparams(blocks.amin((1, 3)), blocks.amax((1, 3)), args, global_scale=global_scale)
        if args.actorder == "group":
            index = (order.argsort() // columns).int()
            parts = compressor().compress_weight(weight, scale, args, zero_point=zero, g_idx=index)
            parts |= {"weight_scale": scale, "weight_g_idx": index}
            return parts, compressor().decompress_weight(parts, args)
        state = {"weight": weight, "weight_scale": scale, "weight_zero_point": zero}
        parts = compressor.compress(state | ({} if global_scale is None else {"weight_global_scale": global_scale}), scheme)
        matrix = compressor.decompress(parts, scheme)["weight"]
        if global_scale is None:
            return parts, matrix
        # Decompressing rounds NVFP4 to bf16, so its last step is repeated in float32.
        from compressed_tensors.compressors.nvfp4.helpers import unpack_fp4_from_uint8

        codes = unpack_fp4_from_uint8(parts["weight_packed"], outputs, inputs, dtype=torch.float32)
        exact = dequantize(codes, parts["weight_scale"].float(), args=args, global_scale=global_scale, dtype=torch.float32)
        torch.testing.assert_close(matrix.float(), exact, rtol=2**-7, atol=0)
        return parts, exact

    return quantise_matrices(model, config.model_dump(mode="json"), pack)


def modelopt(model: Any, recipe: str) -> Quantised:
    """Calibrates and exports the whole model."""
    import modelopt.torch.quantization as mtq
    from modelopt.torch.export import export_hf_checkpoint
    from modelopt.torch.quantization.qtensor import NVFP4QTensor

    floats = saved_tensors(model)
    mtq.quantize(model, getattr(mtq, recipe), lambda model: model(torch.tensor([IDS]), use_cache=False))
    with TemporaryDirectory() as folder:
        export_hf_checkpoint(model, dtype=torch.bfloat16, export_dir=folder)
        tensors = {name: tensor.clone() for name, tensor in load_file(f"{folder}/model.safetensors").items()}
        config = json.loads(Path(folder, "config.json").read_text())["quantization_config"]
    for name, codes in tensors.items():
        scale = f"{name}_scale" if name.endswith("weight") else f"{name}_weight_scale"
        if codes.dtype == torch.uint8:
            # Stacked experts are quantised as [experts, outputs, inputs], and then transposed back.
            turn = partial(lambda is_stack, t: t.mT.contiguous() if is_stack else t, codes.ndim == 3)
            packed = NVFP4QTensor(turn(floats[name]).shape, torch.float32, turn(codes))
            scales = {"scale": turn(tensors[scale]), "double_scale": tensors[f"{scale}_2"], "block_sizes": {-1: 16}}
            floats[name] = turn(packed.dequantize(torch.float32, **scales))
        elif codes.dtype == torch.float8_e4m3fn and scale in tensors:
            floats[name] = codes.float() * tensors[scale]
    return Quantised(tensors, config, floats)


INT4 = {"num_bits": 4, "type": "int", "strategy": "group", "group_size": 16}
INT8 = {"num_bits": 8, "type": "int", "strategy": "channel"}
FP8_SCALES = {"scale_dtype": torch.float8_e4m3fn, "zp_dtype": torch.float8_e4m3fn}
NVFP4 = {"num_bits": 4, "type": "float", "strategy": "tensor_group", "group_size": 16} | FP8_SCALES
MX = {"type": "float", "strategy": "group", "group_size": 32, "scale_dtype": torch.uint8, "zp_dtype": torch.uint8}
FP8_BLOCKS = {"num_bits": 8, "type": "float", "strategy": "block", "block_structure": [16, 32]}
ASYMMETRIC = {"symmetric": False}

# For each case: the model, and how it is quantised.
FORMATS: dict[str, tuple[Settings, Callable[[Any], Quantised]]] = {
    "awq": (MIXTRAL, awq),
    "gptq_act_order": (MIXTRAL, lambda model: gptq(model, 4, 16, "gptq", True)),
    "gptq_v2": (LLAMA, lambda model: gptq(model, 4, 32, "gptq_v2", False)),
    "gptq_2_bits": (LLAMA, lambda model: gptq(model, 2, 16, "gptq", False)),
    "gptq_3_bits": (LLAMA, lambda model: gptq(model, 3, 32, "gptq", True)),
    "gptq_8_bits_gpt2": (GPT2, lambda model: gptq(model, 8, -1, "gptq", False)),
    "packed_int4": (MIXTRAL, lambda model: compressed(model, "pack-quantized", INT4)),
    "packed_mixed": (LLAMA, lambda model: compressed(model, "pack-quantized", INT4 | ASYMMETRIC, INT8 | ASYMMETRIC)),
    "packed_int3": (LLAMA, lambda model: compressed(model, "pack-quantized", INT4 | ASYMMETRIC | {"num_bits": 3})),
    "packed_act_order": (LLAMA, lambda model: compressed(model, "pack-quantized", INT4 | {"actorder": "group"})),
    "int8": (LLAMA, lambda model: compressed(model, "int-quantized", INT8 | ASYMMETRIC)),
    "fp8_blocks": (LLAMA, lambda model: compressed(model, "float-quantized", FP8_BLOCKS)),
    "nvfp4": (LLAMA, lambda model: compressed(model, "nvfp4-pack-quantized", NVFP4)),
    "mxfp4": (LLAMA, lambda model: compressed(model, "mxfp4-pack-quantized", MX | {"num_bits": 4})),
    "mxfp8": (LLAMA, lambda model: compressed(model, "mxfp8-quantized", MX | {"num_bits": 8})),
    "modelopt_nvfp4": (MIXTRAL, lambda model: modelopt(model, "NVFP4_DEFAULT_CFG")),
    "modelopt_nvfp4_stacked": (LLAMA4, lambda model: modelopt(model, "NVFP4_DEFAULT_CFG")),
    "modelopt_fp8_stacked": (LLAMA4, lambda model: modelopt(model, "FP8_DEFAULT_CFG")),
}

PATTERNS = {"rank_pattern": {"layers.1.self_attn.v_proj": 1, "v_proj": 3}, "alpha_pattern": {r"layers\.0\..*\.(q|up)_proj": 20}}
# For each adapter: the base model, and the adapter's settings.
ADAPTERS: dict[str, tuple[Settings, Settings]] = {
    "lora": (LLAMA | SMALL, {"target_modules": "all-linear", "use_rslora": True} | PATTERNS),
    "lora_tied": (LLAMA | SMALL | {"tie_word_embeddings": True}, {"target_modules": ["embed_tokens", "o_proj"]}),
    "lora_head": (LLAMA | SMALL | {"tie_word_embeddings": True}, {"target_modules": ["lm_head"]}),
    "lora_gpt2": (GPT2 | {"n_embd": 8, "n_inner": 12}, {"target_modules": ["c_attn", "c_proj"], "fan_in_fan_out": True}),
    "lora_hy3": (HY3, {"target_modules": r".*(shared_experts.up|q)_proj"}),
}


def last_logits(model: Any) -> list[float]:
    return [round(logit, 6) for logit in model(torch.tensor([IDS]), use_cache=False).logits[0, -1].tolist()]


def write_format(name: str, settings: Settings, quantise: Callable[[Any], Quantised]) -> Settings:
    quantised = quantise(random_model(settings))
    save_file({key: tensor.contiguous() for key, tensor in quantised.tensors.items()}, OUT / f"{name}.safetensors")
    with TemporaryDirectory() as folder:
        save_file({key: tensor.float().contiguous() for key, tensor in quantised.floats.items()}, f"{folder}/model.safetensors")
        Path(folder, "config.json").write_text(json.dumps(settings))
        model = AutoModelForCausalLM.from_pretrained(folder, dtype=torch.float32, attn_implementation="eager")
    # The last row of one matrix locates a fault that the logits only show.
    key = next(key for key in sorted(quantised.floats) if key.endswith(("k_proj.weight", "c_fc.weight")))
    matrix = quantised.floats[key].float()
    sample = {"name": key, "shape": list(matrix.shape), "last_row": [float(f"{value:.9g}") for value in matrix[-1].tolist()]}
    return {"config": settings | {"quantization_config": quantised.config}, "matrix": sample, "logits": last_logits(model)}


def write_adapter(name: str, settings: Settings, options: Settings) -> Settings:
    from peft import LoraConfig, get_peft_model

    base = random_model(settings)
    save_file(saved_tensors(base), OUT / f"{name}.safetensors")
    model = get_peft_model(base.float(), LoraConfig(r=2, lora_alpha=3, task_type="CAUSAL_LM", **deepcopy(options))).eval()
    for key, weight in model.named_parameters():
        if "lora_" in key:
            weight.copy_(0.15 * torch.randn_like(weight))
    with TemporaryDirectory() as folder:
        model.save_pretrained(folder)
        shutil.copyfile(f"{folder}/adapter_model.safetensors", OUT / f"{name}_adapter.safetensors")
        adapter = json.loads(Path(folder, "adapter_config.json").read_text())
    # The logits are those of the unmerged model, as an engine serves it, with the patterns in their saved order.
    with TemporaryDirectory() as folder:
        model.save_pretrained(folder)
        model = type(model).from_pretrained(random_model(settings).float(), folder).eval()
    return {"config": settings, "adapter": json.dumps(adapter), "logits": last_logits(model)}


@torch.no_grad()
def main() -> None:
    index = OUT / "cases.jsonl"
    cases = {case["name"]: case for case in map(json.loads, index.read_text().splitlines())} if index.exists() else {}
    for name in sys.argv[1:] or [*FORMATS, *ADAPTERS]:
        case = write_format(name, *FORMATS[name]) if name in FORMATS else write_adapter(name, *ADAPTERS[name])
        cases[name] = {"name": name, "ids": IDS} | case
        index.write_text("".join(json.dumps(cases[key]) + "\n" for key in sorted(cases)))


if __name__ == "__main__":
    main()
