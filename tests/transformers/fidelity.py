"""Measures an int16 model against transformers in float32, on text that calibration has not seen.

Run it by hand. It needs torch, transformers and `cargo build --release -p obelysk-model --example logits`.
"""

import argparse
import hashlib
import subprocess
from collections.abc import Iterator
from pathlib import Path

import corpus
import torch
from torch import Tensor
from transformers import AutoConfig, AutoModelForCausalLM


def obelysk_logits(program: Path, model: Path, texts: list[list[int]], vocab: int) -> Iterator[Tensor]:
    """Yields the logits of each text, tokens by vocabulary."""
    with subprocess.Popen([program, model], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        assert process.stdin is not None
        assert process.stdout is not None
        process.stdin.write("".join(" ".join(map(str, ids)) + "\n" for ids in texts).encode())
        process.stdin.close()
        for ids in texts:
            size = 4 * len(ids) * vocab
            data = bytearray(process.stdout.read(size))
            if len(data) != size:
                raise SystemExit(f"{program} stopped early, with exit code {process.wait()}")
            yield torch.frombuffer(data, dtype=torch.float32).view(len(ids), vocab).double()


def reference_logits(checkpoint: Path, texts: list[list[int]], cache: Path | None) -> Iterator[Tensor]:
    """Yields transformers' logits of each text. The cache names them by the checkpoint's path and the tokens."""
    model = None
    for ids in texts:
        name = hashlib.sha256(f"{checkpoint.resolve()} {ids}".encode()).hexdigest()
        if cache and (cache / name).is_file():
            yield torch.load(cache / name).double()
            continue
        if model is None:
            # Only eager attention applies Gemma 2's cap on scores.
            model = AutoModelForCausalLM.from_pretrained(checkpoint, dtype=torch.float32, attn_implementation="eager")
        logits = model(torch.tensor([ids]), use_cache=False).logits[0]
        if cache:
            cache.mkdir(parents=True, exist_ok=True)
            torch.save(logits, cache / name)
        yield logits.double()


@torch.no_grad()
def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("program", type=Path, help="the built `logits` example")
    parser.add_argument("checkpoint", type=Path, help="the float model's folder")
    parser.add_argument("model", type=Path, help="the folder with descriptor.bin, or the checkpoint to test float import")
    parser.add_argument("--text", type=Path, nargs="+", default=corpus.HELD_OUT, help="text files")
    parser.add_argument("--length", type=int, default=256, help="tokens per sequence")
    parser.add_argument("--sequences", type=int, help="use only this many sequences")
    parser.add_argument("--cache", type=Path, help="a folder that keeps transformers' logits for later runs")
    args = parser.parse_args()

    texts = corpus.sequences(args.checkpoint, args.text, args.length)[: args.sequences]
    config = AutoConfig.from_pretrained(args.checkpoint).get_text_config()
    outputs = obelysk_logits(args.program, args.model, texts, config.vocab_size)
    agreements, divergences, losses = [], [], []
    references = reference_logits(args.checkpoint, texts, args.cache)
    for ids, found, expected in zip(texts, outputs, references, strict=True):
        agreements.append(expected.argmax(-1) == found.argmax(-1))
        expected = expected.log_softmax(-1)
        divergences.append((expected.exp() * (expected - found.log_softmax(-1))).sum(-1))
        losses.append(-expected[range(len(ids) - 1), ids[1:]])
    divergence = torch.cat(divergences)
    print(
        f"{len(divergence)} tokens: same next token {torch.cat(agreements).double().mean():.2%}, "
        f"KL divergence {divergence.mean():.3e} nats (median {divergence.median():.3g}, worst token {divergence.max():.3g}), "
        f"float perplexity {torch.cat(losses).mean().exp():.1f}"
    )


if __name__ == "__main__":
    main()
