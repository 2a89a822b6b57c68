"""Writes tiny random classifiers with their outputs, and ONNX exports of today's tools, in files/.

Usage: python make_encoders.py
Needs: onnxscript, torch and transformers 5.

Tests pin a model id of these files, so run this only to add one.
"""

import json
import string
from pathlib import Path
from typing import Any, Final

import onnx
import torch
import transformers

FILES: Final = Path(__file__).parent / "files"
INPUTS: Final = ["input_ids", "attention_mask", "token_type_ids"]
LETTERS: Final = [*string.ascii_lowercase, "."]
SHAPE: Final[dict[str, Any]] = {
    "hidden_size": 8,
    "num_hidden_layers": 2,
    "num_attention_heads": 2,
    "max_position_embeddings": 64,
}
TEXTS: Final = [["A cat."], ["a b", "b c"], ["a", "b b c"], ["Café?", "no"]]


def randomise(model: torch.nn.Module) -> None:
    model.eval()
    torch.manual_seed(1)
    for name, parameter in model.named_parameters():
        parameter.data.normal_(1.0 if name.lower().endswith("norm.weight") else 0.0, 0.3)


def write_classifier(model_type: str, **settings: object) -> None:
    folder = FILES / model_type
    folder.mkdir(exist_ok=True)
    if model_type == "roberta":
        words = ["<s>", "<pad>", "</s>", "<unk>", "<mask>", "Ġ", *LETTERS]
        vocab = {word: token for token, word in enumerate(words)}
        transformers.RobertaTokenizer(vocab=vocab, merges=[]).save_pretrained(folder)
    else:
        words = ["[PAD]", "[UNK]", "[CLS]", "[SEP]", "[MASK]", *LETTERS]
        words += [f"##{letter}" for letter in LETTERS]
        (folder / "vocab.txt").write_text("\n".join(words) + "\n")
    shape = SHAPE | {"vocab_size": len(words), "num_hidden_layers": 1}
    config = transformers.AutoConfig.for_model(model_type, **shape, **settings)
    model = transformers.AutoModelForSequenceClassification.from_config(config)
    randomise(model)
    model.save_pretrained(folder)
    tokenizer = transformers.AutoTokenizer.from_pretrained(folder)
    classify = transformers.pipeline("text-classification", model, tokenizer=tokenizer, top_k=None)
    cases = []
    for texts in TEXTS:
        logits = model(**tokenizer(*texts, return_tensors="pt")).logits[0].tolist()
        ranked = classify([dict(zip(["text", "text_pair"], texts, strict=False))])[0]
        cases.append({"texts": texts, "logits": logits, "ranked": ranked})
    (folder / "transformers.json").write_text(json.dumps(cases) + "\n")


def export(name: str, attention: str, inputs: list[str], opset: int, dynamo: bool) -> None:
    """Exports the model of make_files.py, without the notes that contain local paths."""
    config = transformers.BertConfig(**SHAPE, vocab_size=len(LETTERS) + 1, intermediate_size=12, attn_implementation=attention)
    model = transformers.BertModel(config)
    randomise(model)

    class Positional(torch.nn.Module):
        def __init__(self) -> None:
            super().__init__()
            self.model = model

        def forward(self, values: list[torch.Tensor]) -> torch.Tensor:
            return self.model(**dict(zip(inputs, values, strict=True))).last_hidden_state

    ids = torch.tensor([[1, 2, 3], [4, 5, 6]])
    axes = {0: "batch", 1: "tokens"}
    torch.onnx.export(
        Positional().eval(),
        ([ids, torch.ones_like(ids), torch.zeros_like(ids)][: len(inputs)],),
        FILES / name,
        input_names=inputs,
        dynamic_axes=None if dynamo else dict.fromkeys(inputs, axes),
        dynamic_shapes=([axes] * len(inputs),) if dynamo else None,
        opset_version=opset,
        dynamo=dynamo,
        external_data=False,
    )
    exported = onnx.load(FILES / name)
    graph = exported.graph
    graph.ClearField("value_info")
    for part in [graph, *graph.node, *graph.input, *graph.output, *graph.initializer]:
        part.ClearField("metadata_props")
    for node in graph.node:
        node.ClearField("name")
    onnx.save(exported, FILES / name)


if __name__ == "__main__":
    write_classifier("bert", intermediate_size=12, num_labels=1)
    write_classifier("distilbert", hidden_dim=12, id2label={0: "bad", 1: "fair", 2: "good"})
    write_classifier(
        "roberta",
        intermediate_size=12,
        type_vocab_size=1,
        problem_type="multi_label_classification",
    )
    export("v5-sdpa-17.onnx", "sdpa", INPUTS[:2], 17, dynamo=False)
    export("dynamo-eager-18.onnx", "eager", INPUTS, 18, dynamo=True)
    export("dynamo-sdpa-20.onnx", "sdpa", INPUTS[:2], 20, dynamo=True)
    export("dynamo-sdpa-23.onnx", "sdpa", INPUTS, 23, dynamo=True)
