"""Published tokenizers, and variants with special tokens, added tokens and options in every file that transformers reads."""

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from case import CHATS, EVERY_MESSAGE, Case, Files, Request
from huggingface_hub import snapshot_download

CONFIG = "tokenizer_config.json"
MAP = "special_tokens_map.json"
ADDED = "added_tokens.json"
FILES = ["config.json", "tokenizer.json", CONFIG, MAP, ADDED, "chat_template.jinja"]
SMOLLM2 = "HuggingFaceTB/SmolLM2-135M-Instruct"
MINILM = "sentence-transformers/all-MiniLM-L6-v2"
PUBLISHED = [
    SMOLLM2,
    MINILM,
    "openai-community/gpt2",
    "google-bert/bert-base-cased",
    "intfloat/e5-small-v2",
    "sentence-transformers/paraphrase-multilingual-MiniLM-L12-v2",
]
POCKET = Path(__file__).parents[2] / "configs/pocket/tokenizer.json"

TEXTS: list[Request] = [
    "The cat is on the bed.",
    " Leading space, and it's  two;  I'LL pay 12345.67 in camelCase/path\n",
    "Steps:\n\n1. one\r\n\t2. two   3",
    "Zoë, Zoe\u0308, ÉCOLE, ﬁ, İ, ß: 北京 🙂 \u00a0\u200b\x1c",
    "<s>a</s> b <s> the <unk><bos>c<eos> <pad> <mask> the<|endoftext|> d <|begin|>e <|end|> f",
    "[CLS] a [MASK] b [mask] [SEP][PAD] [UNK]",
    "a <new> b<new>c <NEW> <other> <img> the other newword, renewword NewWord",
]
NAMES = ["bos", "eos", "unk", "sep", "pad", "cls", "mask", "image", "audio"]
TEMPLATE = "".join(f"{{{{ {name}_token }}}} " for name in NAMES) + "{% for m in messages %}{{ m.content }}{% endfor %}"


def token(content: str, **options: bool) -> dict[str, Any]:
    return {"content": content, "lstrip": False, "rstrip": False, "single_word": False, "normalized": False} | options


def typed(content: str, **options: bool) -> dict[str, Any]:
    return token(content, **options) | {"__type": "AddedToken"}


def download(repository: str, cache: Path) -> Files:
    folder = Path(snapshot_download(repository, cache_dir=cache, allow_patterns=FILES))
    return {path.name: path.read_bytes() for path in folder.iterdir()}


def sentencepiece() -> dict[str, Any]:
    """A small tokenizer in the layout of Llama 2 and Mistral."""
    special = ["<unk>", "<s>", "</s>"]
    merges = [["▁", "t"], ["h", "e"], ["▁t", "he"], ["▁", "a"], ["▁", "b"], ["▁", "▁"], ["▁", "T"], ["o", "n"]]
    words = [*special, *(f"<0x{byte:02X}>" for byte in range(256)), *"▁theabTon", *("".join(pair) for pair in merges)]
    begin, text = {"SpecialToken": {"id": "<s>", "type_id": 0}}, {"Sequence": {"id": "A", "type_id": 0}}
    replace = {"type": "Replace", "pattern": {"String": " "}, "content": "▁"}
    return {
        "version": "1.0",
        "added_tokens": [token(word, special=True) | {"id": i} for i, word in enumerate(special)],
        "normalizer": {"type": "Sequence", "normalizers": [{"type": "Prepend", "prepend": "▁"}, replace]},
        "pre_tokenizer": None,
        "post_processor": {
            "type": "TemplateProcessing",
            "single": [begin, text],
            "pair": [begin, text, {"Sequence": {"id": "B", "type_id": 1}}],
            "special_tokens": {"<s>": {"id": "<s>", "ids": [1], "tokens": ["<s>"]}},
        },
        "decoder": {"type": "ByteFallback"},
        "model": {
            "type": "BPE",
            "unk_token": "<unk>",
            "fuse_unk": True,
            "byte_fallback": True,
            "vocab": {word: i for i, word in enumerate(words)},
            "merges": merges,
        },
    }


def small_wordpiece(published: Files) -> dict[str, Any]:
    """MiniLM's tokenizer with its first 3,000 tokens, which loads faster."""
    tokenizer = json.loads(published["tokenizer.json"])
    tokenizer["model"]["vocab"] = {word: i for word, i in tokenizer["model"]["vocab"].items() if i < 3000}
    return tokenizer


def model(tokenizer: dict[str, Any], model_type: str, class_name: str | None, changes: Files) -> Files:
    config = {"chat_template": TEMPLATE} | ({"tokenizer_class": class_name} if class_name else {})
    files = {"config.json": {"model_type": model_type}, "tokenizer.json": tokenizer, CONFIG: config}
    return files | {name: files[name] | change if name in files else change for name, change in changes.items()}


def token_variants(tokenizer: dict[str, Any]) -> dict[str, Files]:
    """Changes that apply to every class."""
    own = {str(entry["id"]): {k: v for k, v in entry.items() if k != "id"} for entry in tokenizer["added_tokens"]}
    stripping = {i: entry | {"lstrip": True, "rstrip": True} for i, entry in own.items()}
    free = len(tokenizer["model"]["vocab"])
    word = token("newword", normalized=True, single_word=True, special=False)
    more = {str(free): token("<new>", special=True, lstrip=True), str(free + 1): word}
    both = {"bos_token": "<s>", "eos_token": "</s>"}
    return {
        "defaults": {},
        "tokens in the config": {CONFIG: both},
        "tokens as objects": {CONFIG: {"bos_token": typed("<s>"), "pad_token": typed("<new>", lstrip=True, rstrip=True)}},
        "null tokens": {CONFIG: {"bos_token": None, "pad_token": None}},
        "tokens in the map": {MAP: both},
        "objects in the map": {MAP: {"bos_token": token("<s>"), "eos_token": token("<new>", rstrip=True)}},
        "the map overrides": {CONFIG: both, MAP: {"bos_token": "<new>", "eos_token": None}},
        "the map is ignored": {CONFIG: {"eos_token": "</s>", "added_tokens_decoder": own}, MAP: {"bos_token": "<new>"}},
        "additional in the config": {CONFIG: {"additional_special_tokens": ["<other>", typed("<new>", lstrip=True)]}},
        "additional in the map": {MAP: {"additional_special_tokens": ["<other>", "<new>"]}},
        "additional in both": {CONFIG: {"additional_special_tokens": ["<new>"]}, MAP: {"additional_special_tokens": ["<other>"]}},
        "extra list": {CONFIG: {"extra_special_tokens": ["<new>"]}, MAP: {"extra_special_tokens": ["<other>"]}},
        "empty extra": {CONFIG: {"extra_special_tokens": {}, "additional_special_tokens": ["<new>"]}},
        "named extra": {CONFIG: {"extra_special_tokens": {"image_token": "<img>", "audio_token": "<new>"}}},
        "custom names": {CONFIG: {"image_token": "<img>"}, MAP: {"audio_token": token("<new>"), "image_token": "<other>"}},
        "added in the config": {CONFIG: {"added_tokens_decoder": own | more}},
        "options in the config": {CONFIG: {"added_tokens_decoder": stripping}},
        "added_tokens.json": {ADDED: {"<new>": free + 1, "newword": free, "<other>": free + 7}, MAP: {"pad_token": "<new>"}},
        "added_tokens.json is ignored": {CONFIG: {"added_tokens_decoder": own}, ADDED: {"<new>": free}},
        "add_bos_token is ignored": {CONFIG: both | {"add_bos_token": False, "add_eos_token": True}},
        "prefix space": {CONFIG: {"add_prefix_space": True}},
        "no prefix space": {CONFIG: {"add_prefix_space": False}},
    }


def option_variants(byte_level: dict[str, Any], pieces: dict[str, Any], wordpiece: dict[str, Any]) -> dict[str, Files]:
    """The choice of the class, its own options, and the places of a template."""
    legacy = {CONFIG: {"legacy": True}}
    line_ends = EVERY_MESSAGE + "{{ eos_token }}\r\n{% if 1 %}\r\na\r{% endif %}\r\n"
    with_token = EVERY_MESSAGE + "{{ bos_token }}"
    named = [{"name": "tool_use", "template": "tools"}, {"name": "default", "template": TEMPLATE}]
    filler = {f"filler{i}": len(byte_level["model"]["vocab"]) + i for i in range(100_000)}
    large = byte_level | {"model": byte_level["model"] | {"vocab": byte_level["model"]["vocab"] | filler}}
    variants = {
        "legacy Llama": model(pieces, "llama", "LlamaTokenizerFast", legacy),
        "Llama class, byte-level file": model(byte_level, "llama", "LlamaTokenizerFast", legacy),
        "class in config.json": model(pieces, "llama", None, {"config.json": {"tokenizer_class": "LlamaTokenizer"}}),
        "unknown class": model(byte_level, "llama", "NoSuchTokenizer", {}),
        "Mistral ignores the class": model(pieces, "mistral", "LlamaTokenizer", {}),
        "Phi-3 ignores the class": model(byte_level, "phi3", "GPT2Tokenizer", {CONFIG: {"add_prefix_space": True}}),
        "Qwen2 forces its class": model(byte_level, "qwen2", "LlamaTokenizerFast", {}),
        "Qwen3 does not": model(byte_level, "qwen3", "LlamaTokenizerFast", {}),
        "Qwen3 by default": model(byte_level, "qwen3", None, {}),
        "Qwen3.5 forces its class": model(byte_level, "qwen3_5", "Qwen2Tokenizer", {}),
        "Qwen3.5's text model does not": model(byte_level, "qwen3_5_text", "Qwen2Tokenizer", {}),
        "Qwen3.5's text model by default": model(byte_level, "qwen3_5_text", None, {}),
        "Qwen3-MoE by default": model(byte_level, "qwen3_moe", None, {}),
        "Gemma 3 by default": model(pieces, "gemma3_text", None, {}),
        "Mixtral ignores the class": model(pieces, "mixtral", "LlamaTokenizer", {}),
        "Granite ignores the class": model(byte_level, "granitemoe", "GPT2Tokenizer", {CONFIG: {"add_prefix_space": True}}),
        "OLMoE": model(byte_level | {"post_processor": None}, "olmoe", "GPTNeoXTokenizer", {}),
        "fix_mistral_regex": model(large, "mistral", None, {CONFIG: {"fix_mistral_regex": True}}),
        "BERT without a post-processor": model(wordpiece, "bert", None, {"tokenizer.json": {"post_processor": None}}),
        "BERT with other ends": model(wordpiece, "bert", None, {MAP: {"cls_token": "[MASK]", "unk_token": "[PAD]"}}),
        "pad token of the file": model(wordpiece, "bert", "PreTrainedTokenizerFast", {}),
        "template file": model(byte_level, "gpt2", None, {"chat_template.jinja": line_ends.encode()}),
        "template list": model(byte_level, "gpt2", None, {CONFIG: {"chat_template": named}}),
        "template object": model(byte_level, "gpt2", None, {CONFIG: {"chat_template": {"default": TEMPLATE, "rag": "a"}}}),
        "template folder": model(byte_level, "gpt2", None, {"additional_chat_templates/default.jinja": with_token.encode()}),
    }
    for option, value in [("do_lower_case", False), ("strip_accents", False), ("tokenize_chinese_chars", False)]:
        variants[f"BERT {option}"] = model(wordpiece, "bert", "BertTokenizer", {CONFIG: {option: value}})
    return variants


def cases(cache: Path) -> Iterator[Case]:
    published = {repository: download(repository, cache) for repository in PUBLISHED}
    for repository, files in published.items():
        requests = TEXTS + CHATS if repository == SMOLLM2 else TEXTS
        yield Case(f"published {repository}", files, requests, class_drops_parts=repository == SMOLLM2)

    byte_level, pieces, wordpiece = json.loads(POCKET.read_bytes()), sentencepiece(), small_wordpiece(published[MINILM])
    requests = TEXTS + CHATS[:1]
    for tokenizer, model_type, class_name in [
        (byte_level, "llama", "PreTrainedTokenizerFast"),
        (byte_level, "gpt2", None),
        (byte_level, "qwen2", "Qwen2Tokenizer"),
        (pieces, "llama", "LlamaTokenizer"),
        (pieces, "gemma2", None),
        (wordpiece, "bert", None),
    ]:
        for name, changes in token_variants(tokenizer).items():
            yield Case(f"variant {model_type}, {class_name}: {name}", model(tokenizer, model_type, class_name, changes), requests)
    for name, files in option_variants(byte_level, pieces, wordpiece).items():
        yield Case(f"variant {name}", files, requests)

    only_one = {
        "added_tokens_decoder": {"0": token(byte_level["added_tokens"][0]["content"], special=True)},
        "chat_template": EVERY_MESSAGE,
    }
    files = model(byte_level, "gpt2", None, {CONFIG: only_one | dict.fromkeys(["bos_token", "eos_token", "unk_token"])})
    yield Case("variant added tokens that the config omits", files, requests, class_drops_parts=True)
    files = model(byte_level, "qwen2", "PreTrainedTokenizerFast", {})
    yield Case("variant Qwen2 with a tokenizer of its own", files, requests, class_drops_parts=True)
    for setting, value in [
        ("split_special_tokens", True),
        ("sanitize_control_tokens", True),
        ("fast_tokenizer_files", ["a.json"]),
    ]:
        yield Case(f"variant {setting}", model(byte_level, "llama", None, {CONFIG: {setting: value}}), requests, refusal=setting)
