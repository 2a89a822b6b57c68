"""Measures an int16 model against transformers in float32, on text that calibration has not seen.

Run it by hand. It needs torch, transformers and `cargo build --release -p obelysk-model --example logits`.
"""

import argparse
import subprocess
from collections.abc import Iterator
from pathlib import Path

import corpus
import torch
from torch import Tensor
from transformers import AutoModelForCausalLM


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


def apply_cap(unscaled: Tensor, expected: Tensor, cap: float) -> Tensor:
    """Caps integer logits. Their unit is not registered, but it is a power of two, which the medians reveal."""
    ratio = cap * torch.atanh(expected.abs().median() / cap) / unscaled.abs().median()
    return cap * torch.tanh(unscaled * ratio.log2().round().exp2() / cap)


@torch.no_grad()
def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("program", type=Path, help="the built `logits` example")
    parser.add_argument("checkpoint", type=Path, help="the float model's folder")
    parser.add_argument("model", type=Path, help="the folder with descriptor.bin, or the checkpoint to test float import")
    parser.add_argument("--text", type=Path, nargs="+", default=corpus.HELD_OUT, help="text files")
    parser.add_argument("--length", type=int, default=256, help="tokens per sequence")
    parser.add_argument("--sequences", type=int, help="use only this many sequences")
    args = parser.parse_args()

    texts = corpus.sequences(args.checkpoint, args.text, args.length)[: args.sequences]
    # Only eager attention applies Gemma 2's cap on scores.
    reference = AutoModelForCausalLM.from_pretrained(args.checkpoint, dtype=torch.float32, attn_implementation="eager")
    cap = getattr(reference.config, "final_logit_softcapping", None)
    needs_cap = (args.model / "descriptor.bin").is_file()
    outputs = obelysk_logits(args.program, args.model, texts, reference.config.vocab_size)
    agreements, divergences, losses = [], [], []
    for ids, output in zip(texts, outputs, strict=True):
        expected = reference(torch.tensor([ids]), use_cache=False).logits[0].double()
        found = apply_cap(output, expected, cap) if cap and needs_cap else output
        agreements.append(expected.argmax(-1) == found.argmax(-1))
        expected = expected.log_softmax(-1)
        divergences.append((expected.exp() * (expected - found.log_softmax(-1))).sum(-1))
        losses.append(-expected[range(len(ids) - 1), ids[1:]])
    divergence = torch.cat(divergences)
    print(
        f"{len(divergence)} tokens: same next token {torch.cat(agreements).double().mean():.2%}, "
        f"KL divergence {divergence.mean():.3g} nats (worst token {divergence.max():.3g}), "
        f"float perplexity {torch.cat(losses).mean().exp():.1f}"
    )


if __name__ == "__main__":
    main()
