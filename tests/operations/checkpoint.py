"""Writes a Llama checkpoint so small that a thousand proofs take minutes, and serves it to nodes."""

import json
import math
import random
import struct
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from statistics import fmean

VOCAB = 32
WIDTH = 8
LAYERS = 1
# Verifiers reject the answers of a model without an end token.
END_TOKEN = VOCAB - 1


def write(folder: Path) -> None:
    rng = random.Random(1)
    shapes = {"model.embed_tokens": [VOCAB, WIDTH], "model.norm": [WIDTH], "lm_head": [VOCAB, WIDTH]}
    for layer in range(LAYERS):
        for name in ["self_attn.q", "self_attn.k", "self_attn.v", "self_attn.o", "mlp.gate", "mlp.up", "mlp.down"]:
            shapes[f"model.layers.{layer}.{name}_proj"] = [WIDTH, WIDTH]
        for name in ["input", "post_attention"]:
            shapes[f"model.layers.{layer}.{name}_layernorm"] = [WIDTH]
    header = {}
    body = b""
    for name, shape in shapes.items():
        values = [rng.gauss(len(shape) == 1, 0.25) for _ in range(math.prod(shape))]
        if name == "lm_head":
            # The end token's logit is the mean of the others, so a greedy answer always has the requested length.
            del values[END_TOKEN * WIDTH :]
            values += [fmean(values[channel::WIDTH]) for channel in range(WIDTH)]
        data = struct.pack(f"<{len(values)}f", *values)
        header[f"{name}.weight"] = {"dtype": "F32", "shape": shape, "data_offsets": [len(body), len(body) + len(data)]}
        body += data
    encoded = json.dumps(header).encode()
    encoded += b" " * (-len(encoded) % 8)
    words = [f"w{number}" for number in range(VOCAB)]
    config = {
        "architectures": ["LlamaForCausalLM"],
        "model_type": "llama",
        "hidden_act": "silu",
        "hidden_size": WIDTH,
        "intermediate_size": WIDTH,
        "num_hidden_layers": LAYERS,
        "num_attention_heads": 1,
        "vocab_size": VOCAB,
        "eos_token_id": END_TOKEN,
        "max_position_embeddings": 256,
        "rms_norm_eps": 1e-5,
    }
    tokenizer = {
        "version": "1.0",
        "added_tokens": [],
        "pre_tokenizer": {"type": "WhitespaceSplit"},
        "model": {"type": "WordLevel", "vocab": {word: number for number, word in enumerate(words)}, "unk_token": "w0"},
    }
    folder.mkdir()
    (folder / "model.safetensors").write_bytes(struct.pack("<Q", len(encoded)) + encoded + body)
    (folder / "config.json").write_text(json.dumps(config))
    (folder / "tokenizer.json").write_text(json.dumps(tokenizer))
    for name in ["calibration.txt", "eval.txt"]:
        (folder / name).write_text(" ".join(rng.choices(words, k=200)))


def serve(host: str) -> str:
    """Serves the folder `source` with byte ranges, and returns its URL."""

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            path = Path(self.path[1:])
            if path not in Path("source").iterdir():
                self.send_error(404)
                return
            data = path.read_bytes()
            first, last = self.headers.get("Range", "0-").removeprefix("bytes=").split("-")
            part = data[int(first) : int(last or len(data)) + 1]
            self.send_response(206 if "Range" in self.headers else 200)
            self.send_header("Content-Range", f"bytes {first}-{int(first) + len(part) - 1}/{len(data)}")
            self.send_header("Content-Length", str(len(part)))
            self.send_header("Connection", "close")
            self.send_header("ETag", '"1"')
            self.end_headers()
            self.wfile.write(part)

        def log_message(self, *_: object) -> None:
            """Keeps requests out of the trial's output."""

    server = ThreadingHTTPServer((host, 0), Handler)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    return f"http://{host}:{server.server_port}/source"
