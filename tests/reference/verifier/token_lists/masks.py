"""Parses the masks of formats 2 to 4: "Encoding" in docs/specification/structured-output.md. A mask is a set of bits."""

from ..inputs.model import Model
from ..inputs.reader import Reader
from ..inputs.sequence import Sequence
from ..primitives.integers import ceil_div


def read_masks(reader: Reader, model: Model, sequences: list[Sequence], count: int, *, with_runs: bool) -> None:
    reader.require(count == 0 or model.logits <= 2**19, "the model has too many logits for masks")
    bases = [0]  # the empty set, and then every mask so far
    index = -1
    for _ in range(count):
        index = reader.ascending("masked sequence", index, len(sequences))
        sequence = sequences[index]
        reader.require(not (sequence.truncation or sequence.listed_rows), "a masked sequence has other lists")
        for position in read_positions(reader, len(sequence.completion), with_runs=with_runs):
            reader.require(len(bases) <= 4096, "the proof has too many masks")
            mask = sequence.masks[position] = read_mask(reader, model, bases)
            reader.require(mask >> sequence.completion[position] & 1 == 1, "a mask lacks its served token")
            bases.append(mask)


def read_positions(reader: Reader, length: int, *, with_runs: bool) -> list[int]:
    runs = reader.count("runs")
    reader.require((runs > 0) == with_runs, "the number of runs does not suit the format")
    if not with_runs:
        return list(range(length))
    positions: list[int] = []
    free = -1  # the position after the previous run
    for _ in range(runs):
        first = reader.ascending("first position of a run", free, length)
        free = first + reader.u32("length of a run", length - first)
        reader.require(free > first, "a run is empty")
        positions += range(first, free)
    return positions


def read_mask(reader: Reader, model: Model, bases: list[int]) -> int:
    base = reader.u32("base of a mask", len(bases) - 1)
    mask = bases[base]
    word = -1
    for _ in range(reader.count("words of a mask")):
        word = reader.ascending("word of a mask", word, ceil_div(model.vocabulary, 32))
        bits = reader.u32("bits of a mask")
        reader.require(bits != 0, "a word toggles nothing")
        mask ^= bits << (32 * word)
    reader.require(mask >> model.vocabulary == 0, "a mask has a token outside the vocabulary")
    reader.require(base == canonical_base(mask, bases), "a mask has another base than the specified one")
    return mask


def canonical_base(mask: int, bases: list[int]) -> int:
    if mask in bases:
        return bases.index(mask)
    largest = max(bases, key=int.bit_count)
    return bases.index(largest) if nonzero_words(mask ^ largest) < nonzero_words(mask) else 0


def nonzero_words(bits: int) -> int:
    data = bits.to_bytes(ceil_div(bits.bit_length(), 8), "little")
    return sum(any(data[i : i + 4]) for i in range(0, len(data), 4))
