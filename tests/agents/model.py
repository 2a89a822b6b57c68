"""Writes a one-layer model with SmolLM3's tokenizer and chat template, which solves the task of three tool calls.

The task is a chain of files, each of which names the next. The model's next token follows from the last one, except at
two places where its script branches. There its one attention head decides, by finding the latest clue in the prompt.
So the model reaches the password only if every tool result gets into its prompt.
"""

import itertools
import json
import shutil
import struct
from array import array
from dataclasses import dataclass
from pathlib import Path

FILES = {
    "apple.txt": "Now read the file banana.txt",
    "banana.txt": "Now read the file orange.txt",
    "orange.txt": "The password is rabbit",
}
TASK = (
    "Read the file apple.txt with your tool. If a file names another file, read that one next. At the end, tell me the password."
)
PASSWORD = "rabbit"
CLUES = (" banana", " orange", " rabbit")
"""The tokens that the tool results reveal, in order. No agent's own prompt has them."""
TOKENIZER_FILES = ("tokenizer.json", "tokenizer_config.json", "chat_template.jinja")
END = "<|im_end|>"
VOCABULARY = 128256
WIDTH = 32


@dataclass(frozen=True)
class Tool:
    """An agent's tool that reads a file. All texts are given as tokens."""

    name: tuple[str, ...]
    parameter: str
    is_shell: bool = True


@dataclass(frozen=True)
class Choice:
    """A token that the model may write."""

    token: str
    clue: str | None = None
    """If given, the token wins over the others when this is the latest clue."""


def script(tool: Tool) -> list[list[list[Choice]]]:
    """Returns the call and the final answer, as the choices for each position. The JSON's spacing keeps all tokens distinct."""

    def fixed(*tokens: str) -> list[list[Choice]]:
        return [[Choice(token)] for token in tokens]

    space = " " if tool.is_shell else ""
    file = [Choice(f"{space}apple"), Choice(f"{space}banana", " banana"), Choice(f"{space}orange", " orange")]
    call = [
        *fixed("<think>", "Easy", "</think>", "Reading", "<tool_call>", '{"', "name", '":', ' "', *tool.name),
        *fixed('","', "arguments", '":{"', tool.parameter, '":"', *(["cat"] if tool.is_shell else [])),
        file,
        *fixed(".txt", '"}}', "</tool_call>", END),
    ]
    return [call, [*fixed("</think>"), [Choice(" rabbit", " rabbit")], *fixed(END)]]


def weights(tool: Tool, ids: dict[str, int]) -> dict[str, "array[float]"]:
    """Returns the flat tensors.

    The embedding has one channel for each state of the script. Channel 0 is that of all other tokens, such as the
    prompt's last. The last channels mark the clues, and attention copies the latest clue's mark to every position.
    """
    marks = {clue: WIDTH - len(CLUES) + rank for rank, clue in enumerate(CLUES)}
    states: dict[str, int] = {}
    head = array("f", [0]) * (VOCABULARY * WIDTH)
    head[ids["<think>"] * WIDTH] = 3
    for positions in script(tool):
        for before, after in itertools.pairwise(positions):
            state = states.get(before[0].token, len(set(states.values())) + 1)
            states |= {choice.token: state for choice in before}
            for choice in after:
                head[ids[choice.token] * WIDTH + state] = 2.5 if choice.clue else 3
                if choice.clue:
                    head[ids[choice.token] * WIDTH + marks[choice.clue]] = 1.2
    assert max(states.values()) < min(marks.values()), "the script is too long for the model's width"

    embedding = array("f", [1] + [0] * (WIDTH - 1)) * VOCABULARY
    for token, state in states.items():
        embedding[ids[token] * WIDTH] = 0
        embedding[ids[token] * WIDTH + state] = 1
    query, key, value, output = (array("f", [0]) * (WIDTH * WIDTH) for _ in range(4))
    # The query is the same in every state. A clue scores 16 above the one before, which outweighs 32,768 other tokens.
    for state in range(min(marks.values())):
        query[state] = 2
    for rank, (clue, mark) in enumerate(marks.items(), 1):
        embedding[ids[clue] * WIDTH + mark] = 1
        key[mark] = 2 * rank
        value[mark * WIDTH + mark] = 1
        output[mark * WIDTH + mark] = 0.2

    ones, small = array("f", [1]) * WIDTH, array("f", [0.001]) * (WIDTH * WIDTH)
    layer = {"self_attn.q_proj": query, "self_attn.k_proj": key, "self_attn.v_proj": value, "self_attn.o_proj": output}
    layer |= {f"mlp.{part}_proj": small for part in ("gate", "up", "down")}
    layer |= {"input_layernorm": ones, "post_attention_layernorm": ones}
    tensors = {"model.embed_tokens": embedding, "lm_head": head, "model.norm": ones}
    return tensors | {f"model.layers.0.{name}": tensor for name, tensor in layer.items()}


def safetensors(tensors: dict[str, "array[float]"]) -> bytes:
    """Encodes vectors and matrices whose rows have the model's width."""
    header, data = {}, b""
    for name, tensor in tensors.items():
        start = len(data)
        data += tensor.tobytes()
        shape = [len(tensor) // WIDTH, WIDTH] if len(tensor) > WIDTH else [WIDTH]
        header[f"{name}.weight"] = {"dtype": "F32", "shape": shape, "data_offsets": [start, len(data)]}
    encoded = json.dumps(header).encode()
    return struct.pack("<Q", len(encoded)) + encoded + data


def write(folder: Path, tool: Tool, tokenizer_folder: Path) -> None:
    """Writes the checkpoint into a new folder."""
    tokenizer = json.loads((tokenizer_folder / "tokenizer.json").read_bytes())
    ids = {token.replace("Ġ", " "): index for token, index in tokenizer["model"]["vocab"].items()}
    ids |= {token["content"]: token["id"] for token in tokenizer["added_tokens"]}
    config = {
        "architectures": ["SmolLM3ForCausalLM"],
        "model_type": "smollm3",
        "hidden_size": WIDTH,
        "intermediate_size": WIDTH,
        "num_hidden_layers": 1,
        "num_attention_heads": 1,
        "num_key_value_heads": 1,
        # Without rotation, a clue's score does not depend on its distance.
        "no_rope_layers": [0],
        "vocab_size": VOCABULARY,
        "max_position_embeddings": 65536,
        "rms_norm_eps": 1e-6,
        "tie_word_embeddings": False,
        "eos_token_id": ids[END],
    }
    folder.mkdir(parents=True)
    (folder / "config.json").write_text(json.dumps(config))
    (folder / "model.safetensors").write_bytes(safetensors(weights(tool, ids)))
    for name in TOKENIZER_FILES:
        shutil.copyfile(tokenizer_folder / name, folder / name)
