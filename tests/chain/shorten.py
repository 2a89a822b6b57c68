"""A published Llama-shaped decoder with its first layers and tokens only: shorten.py SOURCE DEST LAYERS TOKENS.

Its answers mean nothing. Its layers are the published ones, and its head fits a call, so a contract shows what they cost.
"""

import json
import sys
from pathlib import Path

if len(sys.argv) != 5:
    sys.exit(__doc__)
source, dest, layers, tokens = Path(sys.argv[1]), Path(sys.argv[2]), int(sys.argv[3]), int(sys.argv[4])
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
    data += stored[start + first : start + end]
header = json.dumps(kept).encode()
header += b" " * (-len(header) % 8)
(dest / "model.safetensors").write_bytes(len(header).to_bytes(8, "little") + header + data)
