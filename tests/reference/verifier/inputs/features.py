"""Parses the optional steps of a layer, from section 2 of a descriptor."""

from dataclasses import dataclass, field

from ..primitives.integers import Array, lg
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
class Experts:
    count: int  # E
    slots: int  # k
    renormalise: bool
    shift: int  # g_r
    scale_input: bool = False
    has_offsets: bool = False
    clamp: tuple[int, int] | None = None

    @property
    def log(self) -> int:  # e
        return lg(self.count)


@dataclass(frozen=True)
class SigmoidRouting:
    groups: int  # G
    active_groups: int  # k_G
    biases: Array


@dataclass(frozen=True)
class Latents:
    parts: list[int]
    epsilons: list[int]

    @property
    def width(self) -> int:  # d_L
        return sum(self.parts)

    @property
    def block_log(self) -> int:  # l_L
        return min(lg(channels & -channels) for channels in self.parts)


@dataclass(frozen=True)
class DenseBlock:
    width: int  # F'
    gated_shift: int  # s'
    limb_bits: int  # a'
    shift: int  # t'
    epsilons: dict[str, int]  # for "dense" and "experts"
    sum_shift: int  # t_S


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
    experts: Experts | None = None
    router_biases: Array | None = None
    value_norm_epsilon: int | None = None
    latents: Latents | None = None
    sigmoid_routing: SigmoidRouting | None = None
    fine_attention: bool = False
    suppressed: tuple[int, ...] = ()
    dense_block: DenseBlock | None = None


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
        case 6:
            features.experts = Experts(
                reader.u32("experts"), reader.u32("slots"), bool(reader.u32("renormalise", 1)), reader.u32("router shift", 255)
            )
        case 7 if features.experts:
            features.experts.scale_input = True
        case 8 if features.experts:
            features.experts.has_offsets = True
        case 9 if features.experts:
            lowest, highest = reader.array("clamp", "<i4", 2).tolist()
            reader.require(all(-(2**15) <= limit < 2**15 for limit in (lowest, highest)), "a clamp has more than 16 bits")
            features.experts.clamp = lowest, highest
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
        case 14:
            features.router_biases = read_nonempty_list(reader, "biases of the router")
        case 15:
            for norm in features.post_norms.values():
                norm.keeps_fraction = bool(reader.u32("keeps fraction", 1))
            reader.require(any(norm.keeps_fraction for norm in features.post_norms.values()), "no post-norm keeps a fraction")
        case 16:
            features.logit_cap = SoftCap(reader.u32("cap"), reader.u64("decay"))
        case 17:
            features.mix_fraction_bits = read_nonzero_byte(reader, "fraction of the mix")
        case 18:
            features.value_norm_epsilon = reader.u64("epsilon")
        case 19:
            features.latents = Latents(
                [reader.u32("part of the latents") for _ in range(3)], [reader.u64("epsilon") for _ in range(2)]
            )
        case 20:
            features.sigmoid_routing = SigmoidRouting(
                reader.u32("groups of experts"), reader.u32("active groups"), reader.vector("biases of sigmoids")
            )
        case 21:
            features.fine_attention = True
        case 22:
            features.suppressed = tuple(read_nonempty_list(reader, "suppressed tokens").tolist())
        case 23:
            features.dense_block = read_dense_block(reader)
        case _:
            raise reader.error(f"feature {tag} is unknown, or lacks its experts")


def read_dense_block(reader: Reader) -> DenseBlock:
    return DenseBlock(
        reader.u32("dense width"),
        reader.u32("dense gated shift", 255),
        reader.u32("dense limb bits", 255),
        reader.u32("dense shift", 255),
        {name: reader.u64("epsilon") for name in ("dense", "experts")},
        reader.u32("shift of the sum", 255),
    )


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
