"""A stand-in for a published Llama-shaped decoder in bf16: stand_in.py SOURCE DEST LAYERS TOKENS SHIFT.

It keeps the first LAYERS layers and TOKENS tokens, and divides queries by 2^SHIFT, so that scores fit the int8 circuits. Its answers mean
nothing; its circuits have the sizes of the published model's, and show what these cost on chain.
"""

import json
import sys
from array import array
from pathlib import Path

if len(sys.argv) != 6:
    sys.exit(__doc__)
source, dest = map(Path, sys.argv[1:3])
layers, tokens, shift = map(int, sys.argv[3:])
dest.mkdir()

config = json.loads((source / "config.json").read_text())
(dest / "config.json").write_text(json.dumps(config | {"num_hidden_layers": layers, "vocab_size": tokens}))

tokenizer = json.loads((source / "tokenizer.json").read_text())
model = tokenizer["model"]
model["vocab"] = {word: index for word, index in model["vocab"].items() if index < tokens}
pairs = (merge.split(" ") if isinstance(merge, str) else merge for merge in model["merges"])
model["merges"] = [[a, b] for a, b in pairs if all(word in model["vocab"] for word in (a, b, a + b))]
(dest / "tokenizer.json").write_text(json.dumps(tokenizer))

stored = (source / "model.safetensors").read_bytes()
start = 8 + int.from_bytes(stored[:8], "little")
kept, data = {}, bytearray()
for name, tensor in json.loads(stored[8:start]).items():
    if name == "__metadata__" or name.startswith("model.layers.") and int(name.split(".")[2]) >= layers:
        continue
    first, end = tensor["data_offsets"]
    if name in ("model.embed_tokens.weight", "lm_head.weight"):
        end = first + (end - first) // tensor["shape"][0] * tokens
        tensor["shape"][0] = tokens
    kept[name] = tensor | {"data_offsets": [len(data), len(data) + end - first]}
    if tensor["dtype"] != "BF16":
        sys.exit(f"{name} is not in bf16")
    values = array("H", stored[start + first : start + end])
    if ".q_proj." in name:
        # The exponent lies above seven bits of fraction.
        values = array("H", (v - (shift << 7) if v >> 7 & 255 > shift else 0 for v in values))
    data += values.tobytes()
header = json.dumps(kept).encode()
header += b" " * (-len(header) % 8)
(dest / "model.safetensors").write_bytes(len(header).to_bytes(8, "little") + header + data)
