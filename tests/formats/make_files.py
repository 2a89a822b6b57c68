"""Writes the tiny random models in files/ and two fuzz seeds, with the tools that publishers use.

Usage: python make_files.py
Needs: gguf, onnx, onnxruntime, sentencepiece, torch and transformers 4.

Tests pin digests of these files, so run this only to add one.
"""

import io
import json
import string
from pathlib import Path

import gguf
import numpy as np
import onnx
import onnxruntime
import sentencepiece
import torch
import transformers

FILES = Path(__file__).parent / "files"
TRAINING_TEXT = Path(__file__).parents[2] / "shard/model/data/sentences.txt"
SEEDS = Path(__file__).parents[1] / "fuzz/seeds/model_files"
INPUTS = ["input_ids", "attention_mask", "token_type_ids"]
LETTERS = ["[UNK]", *string.ascii_lowercase, "."]
WIDTH = 32


def train_sentencepiece(size: int) -> sentencepiece.SentencePieceProcessor:
    """Trains a vocabulary with the options of Llama 2."""
    model = io.BytesIO()
    sentencepiece.SentencePieceTrainer.train(
        sentence_iterator=filter(str.isascii, TRAINING_TEXT.read_text().lower().splitlines()),
        model_writer=model,
        model_type="bpe",
        vocab_size=size,
        byte_fallback=size > 256,
        normalization_rule_name="identity",
        remove_extra_whitespaces=False,
        minloglevel=2,
    )
    return sentencepiece.SentencePieceProcessor(model_proto=model.getvalue())


def token_type(tokenizer: sentencepiece.SentencePieceProcessor, token: int) -> gguf.TokenType:
    if tokenizer.is_unknown(token):
        return gguf.TokenType.UNKNOWN
    if tokenizer.is_control(token):
        return gguf.TokenType.CONTROL
    return gguf.TokenType.BYTE if tokenizer.is_byte(token) else gguf.TokenType.NORMAL


def write_token_ids(tokenizer: sentencepiece.SentencePieceProcessor) -> None:
    texts = ["", " ", "  the  other ", "The weather in the north\n\tis 12 °C 👋", "thethethe innn"]
    texts += TRAINING_TEXT.read_text().splitlines()[10:14]
    cases = [[text, tokenizer.encode(text, add_bos=True)] for text in texts]
    (FILES / "sentencepiece.json").write_text(json.dumps(cases) + "\n")


def write_gguf(
    path: Path, tokenizer: sentencepiece.SentencePieceProcessor, kind: gguf.GGMLQuantizationType
) -> None:
    tokens = range(tokenizer.vocab_size())
    writer = gguf.GGUFWriter(path, "llama")
    writer.add_block_count(1)
    writer.add_context_length(128)
    writer.add_embedding_length(WIDTH)
    writer.add_feed_forward_length(WIDTH)
    writer.add_head_count(2)
    writer.add_layer_norm_rms_eps(1e-5)
    writer.add_tokenizer_model("llama")
    writer.add_token_list([tokenizer.id_to_piece(token) for token in tokens])
    writer.add_token_scores([tokenizer.get_score(token) for token in tokens])
    writer.add_token_types([token_type(tokenizer, token) for token in tokens])
    writer.add_unk_token_id(0)
    writer.add_bos_token_id(1)
    writer.add_eos_token_id(2)
    writer.add_chat_template("{% for m in messages %}[{{ m.role }}] {{ m.content }}{% endfor %}")
    random = np.random.default_rng(1)
    matrices = ["attn_q", "attn_k", "attn_v", "attn_output", "ffn_gate", "ffn_up", "ffn_down"]
    rows = {"token_embd": len(tokens)} | {f"blk.0.{name}": WIDTH for name in matrices}
    for name, count in rows.items():
        values = random.normal(0, 0.3, (count, WIDTH)).astype(np.float32)
        writer.add_tensor(f"{name}.weight", gguf.quantize(values, kind), raw_dtype=kind)
    for name in ["blk.0.attn_norm", "blk.0.ffn_norm", "output_norm"]:
        writer.add_tensor(f"{name}.weight", random.normal(1, 0.1, WIDTH).astype(np.float32))
    writer.write_header_to_file()
    writer.write_kv_data_to_file()
    writer.write_tensors_to_file()
    writer.close()


def bert(attention: str, layers: int = 2, is_decoder: bool = False) -> transformers.BertModel:
    config = transformers.BertConfig(
        vocab_size=len(LETTERS),
        hidden_size=8,
        intermediate_size=12,
        num_hidden_layers=layers,
        num_attention_heads=2,
        max_position_embeddings=64,
        is_decoder=is_decoder,
        use_cache=False,
        attn_implementation=attention,
    )
    model = transformers.BertModel(config).eval()
    torch.manual_seed(1)
    for name, parameter in model.named_parameters():
        parameter.data.normal_(1.0 if name.endswith("LayerNorm.weight") else 0.0, 0.3)
    return model


def export(model: torch.nn.Module, opset: int) -> onnx.ModelProto:
    """Exports a model, and replaces the names of its nodes and values by numbers."""
    ids = torch.tensor([[1, 2, 3]])
    file = io.BytesIO()
    torch.onnx.export(
        model,
        (ids, torch.ones_like(ids), torch.zeros_like(ids)),
        file,
        input_names=INPUTS,
        dynamic_axes={name: {0: "batch", 1: "tokens"} for name in INPUTS},
        opset_version=opset,
        dynamo=False,
    )
    exported = onnx.load_from_string(file.getvalue())
    graph = exported.graph
    names = {name: name for name in ["", *INPUTS]}

    def rename(name: str) -> str:
        return names.setdefault(name, str(len(names)))

    for node in graph.node:
        node.ClearField("name")
        node.input[:] = [rename(name) for name in node.input]
        node.output[:] = [rename(name) for name in node.output]
    for value in [*graph.initializer, *graph.output]:
        value.name = rename(value.name)
    return exported


def nodes(model: onnx.ModelProto, operator: str) -> list[onnx.NodeProto]:
    return [node for node in model.graph.node if node.op_type == operator]


def write_changed_graphs() -> None:
    onnx.save(export(bert("eager", is_decoder=True), 17), FILES / "causal.onnx")

    model = export(bert("eager"), 17)
    # Only the pooler's output is left.
    del model.graph.output[0]
    onnx.save(model, FILES / "classifier.onnx")

    model = export(bert("eager"), 17)
    # The feed-forward block is added to the layer's input, and not to its own.
    layer_input, block_input = (node.output[0] for node in nodes(model, "LayerNormalization")[:2])
    residual = next(node for node in nodes(model, "Add") if block_input in node.input)
    residual.input[list(residual.input).index(block_input)] = layer_input
    onnx.save(model, FILES / "wrong-residual.onnx")

    model = export(bert("eager"), 17)
    # The scores are multiplied by the root of the head width.
    products = {node.output[0] for node in nodes(model, "MatMul")}
    next(node for node in nodes(model, "Div") if node.input[0] in products).op_type = "Mul"
    onnx.save(model, FILES / "wrong-scale.onnx")

    image = (torch.zeros(1, 1, 4, 4),)
    convolution = torch.nn.Conv2d(1, 1, 2)
    path = FILES / "vision.onnx"
    torch.onnx.export(convolution, image, path, input_names=["pixel_values"], dynamo=False)


def write_onnx() -> None:
    onnx.save(export(bert("eager"), 11), FILES / "eager-11.onnx")
    onnx.save(export(bert("sdpa"), 17), FILES / "sdpa-17.onnx")
    (FILES / "external.data").unlink(missing_ok=True)
    onnx.save(
        export(bert("eager"), 20),
        FILES / "external.onnx",
        save_as_external_data=True,
        location="external.data",
        size_threshold=300,
    )
    ids = np.array([[20, 5, 24, 20, 27]])
    inputs = dict(zip(INPUTS, [ids, np.ones_like(ids), np.zeros_like(ids)], strict=True))
    vectors = onnxruntime.InferenceSession(FILES / "eager-11.onnx").run(None, inputs)[0]
    reference = {"ids": ids[0].tolist(), "mean": vectors[0].mean(axis=0).tolist()}
    (FILES / "onnxruntime.json").write_text(json.dumps(reference) + "\n")
    vocab = {letter: token for token, letter in enumerate(LETTERS)}
    tokenizer = {
        "version": "1.0",
        "added_tokens": [],
        "pre_tokenizer": {"type": "BertPreTokenizer"},
        "model": {"type": "WordLevel", "unk_token": "[UNK]", "vocab": vocab},
    }
    (FILES / "tokenizer.json").write_text(json.dumps(tokenizer) + "\n")


if __name__ == "__main__":
    llama_tokenizer = train_sentencepiece(448)
    write_token_ids(llama_tokenizer)
    write_gguf(FILES / "llama-Q8_0.gguf", llama_tokenizer, gguf.GGMLQuantizationType.Q8_0)
    write_gguf(SEEDS / "gguf", train_sentencepiece(96), gguf.GGMLQuantizationType.Q4_0)
    onnx.save(export(bert("sdpa", layers=1), 17), SEEDS / "onnx")
    write_onnx()
    write_changed_graphs()
