"""The fields of a delta slice, which is tag 25. Comments give the specification's symbols."""

from dataclasses import dataclass

from ..primitives.integers import lg
from .reader import Reader


@dataclass(frozen=True)
class Scale:
    """An accumulator loses `shift` bits, and the result has `fraction` fractional ones."""

    shift: int  # s
    fraction: int  # g


@dataclass(frozen=True)
class ValueHead:
    bias: int
    offset: int  # M
    gain: int  # G
    epsilon: int


@dataclass(frozen=True)
class DeltaRule:
    key_heads: int  # H_K
    head_width: int  # D
    scales: dict[str, Scale]  # for "q", "k", "v" and "gates"
    epsilons: dict[str, int]  # for "q" and "k"
    value_heads: list[ValueHead]

    @property
    def set_log(self) -> int:  # eta
        return lg(self.key_heads & -self.key_heads)

    @property
    def head_log(self) -> int:  # pi
        return lg(self.head_width)

    @property
    def block_log(self) -> int:
        return self.set_log + self.head_log

    @property
    def key_sets(self) -> int:  # n_K
        return self.key_heads >> self.set_log

    @property
    def value_sets(self) -> int:  # n_V
        return len(self.value_heads) >> self.set_log

    @property
    def projected(self) -> list[str]:
        """Returns, for each of the n projected blocks, the vector that it belongs to."""
        return ["q"] * self.key_sets + ["k"] * self.key_sets + ["v"] * self.value_sets

    @property
    def value_width(self) -> int:
        return len(self.value_heads) * self.head_width

    @property
    def tail_variables(self) -> int:
        return 2 + self.block_log

    def heads_of(self, value_set: int) -> list[ValueHead]:
        return self.value_heads[value_set << self.set_log : (value_set + 1) << self.set_log]


def read_delta_rule(reader: Reader) -> DeltaRule:
    key_heads = reader.u32("delta key heads", 1024)
    count = reader.u32("delta value heads", 1024)
    head_width = reader.u32("delta head width", 1024)
    scales = {name: read_scale(reader, name) for name in ("q", "k", "v", "gates")}
    epsilons = {name: reader.u64("epsilon") for name in ("q", "k")}
    return DeltaRule(key_heads, head_width, scales, epsilons, [read_value_head(reader) for _ in range(count)])


def read_scale(reader: Reader, name: str) -> Scale:
    return Scale(reader.u32(f"shift of delta {name}", 255), reader.u32(f"fraction of delta {name}", 255))


def read_value_head(reader: Reader) -> ValueHead:
    bias = reader.i32("bias of a decay", -(2**31), 2**31 - 1)
    return ValueHead(bias, reader.u32("offset of a decay"), reader.u32("gain of a head"), reader.u64("epsilon"))
