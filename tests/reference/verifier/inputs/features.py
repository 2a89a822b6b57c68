"""Parses the optional steps of a layer, from section 2 of a descriptor."""

from dataclasses import dataclass, field

from ..outcomes import Unsupported
from ..primitives.integers import Array
from .reader import Reader


@dataclass(frozen=True)
class QkNorm:
    per_head: bool
    epsilon: int


@dataclass(frozen=True)
class SoftCap:
    cap: int
    decay: int


@dataclass
class PostNorm:
    epsilon: int
    shift: int
    keeps_fraction: bool = False


@dataclass
class Features:
    tags: set[int] = field(default_factory=set)
    stream_shift: int = 0
    frequencies: tuple[int, ...] | None = None
    qk_norms: dict[str, QkNorm] = field(default_factory=dict)  # for "q" and "k"
    score_cap: SoftCap | None = None
    post_norms: dict[str, PostNorm] = field(default_factory=dict)  # for "o" and "down"
    has_attention: bool = True
    has_feed_forward: bool = True
    slice_width: int | None = None
    shares_norm: bool = False
    sinks: Array | None = None
    v_biases: Array | None = None
    logit_cap: SoftCap | None = None
    mix_fraction_bits: int = 0


def read_features(reader: Reader) -> Features:
    features = Features()
    with reader.exactly("features", 4 * reader.count("feature words", 2**15)):
        while reader.remaining:
            tag = reader.u32("feature tag")
            reader.require(tag > max(features.tags, default=0), "feature tags do not ascend")
            features.tags.add(tag)
            read_feature(reader, tag, features)
    return features


def read_feature(reader: Reader, tag: int, features: Features) -> None:
    match tag:
        case 1:
            features.stream_shift = read_nonzero_byte(reader, "stream shift")
        case 2:
            features.frequencies = read_frequencies(reader)
        case 3:
            per_head = bool(reader.u32("QK norm per head", 1))
            features.qk_norms = {name: QkNorm(per_head, reader.u64("epsilon")) for name in ("q", "k")}
        case 4:
            features.score_cap = SoftCap(reader.u32("cap"), reader.u64("decay"))
        case 5:
            for name in ("o", "down"):
                features.post_norms[name] = PostNorm(reader.u64("epsilon"), reader.u32("post-norm shift", 255))
        case 6 | 7 | 8 | 9 | 14:
            raise Unsupported("experts")
        case 10:
            features.has_feed_forward = False
        case 11:
            reader.require(features.has_feed_forward, "a layer is both kinds of slice")
            features.has_attention = False
            features.slice_width = reader.u32("slice width")
            features.shares_norm = bool(reader.u32("shares norm", 1))
        case 12:
            features.sinks = read_nonempty_list(reader, "sinks")
        case 13:
            features.v_biases = read_nonempty_list(reader, "biases of v")
        case 15:
            for norm in features.post_norms.values():
                norm.keeps_fraction = bool(reader.u32("keeps fraction", 1))
            reader.require(any(norm.keeps_fraction for norm in features.post_norms.values()), "no post-norm keeps a fraction")
        case 16:
            features.logit_cap = SoftCap(reader.u32("cap"), reader.u64("decay"))
        case 17:
            features.mix_fraction_bits = read_nonzero_byte(reader, "fraction of the mix")
        case 18 | 19:
            raise Unsupported("value norms and latents")
        case _:
            raise reader.error(f"unknown feature {tag}")


def read_frequencies(reader: Reader) -> tuple[int, ...]:
    return tuple(reader.u64("frequency") for _ in range(reader.count("frequencies", 2**17)))


def read_nonzero_byte(reader: Reader, name: str) -> int:
    value = reader.u32(name, 255)
    reader.require(value > 0, f"{name}: zero")
    return value


def read_nonempty_list(reader: Reader, name: str) -> Array:
    values = reader.vector(name)
    reader.require(len(values) > 0, f"{name}: empty")
    return values
