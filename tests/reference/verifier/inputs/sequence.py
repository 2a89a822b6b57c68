"""A prompt with its completion, and what the statement says about the completion's logits."""

from dataclasses import dataclass, field


@dataclass(frozen=True)
class Sampling:
    temperature_thousandths: int
    seed: int


@dataclass(frozen=True)
class Truncation:
    top_k: int
    top_p_millionths: int


@dataclass(frozen=True)
class TokenList:
    anchor: int
    others: dict[int, int] = field(default_factory=dict)  # each token's logit minus the anchor's

    @property
    def differences(self) -> dict[int, int]:
        return {self.anchor: 0, **self.others}

    def ranking(self) -> list[int]:
        """Returns the likeliest tokens of the whole vocabulary. An unlisted token may outrank those behind the anchor."""
        differences = self.differences
        ordered = sorted(differences, key=lambda token: (-differences[token], token))
        return ordered[: ordered.index(self.anchor) + 1]


@dataclass(frozen=True)
class ScoredRow:
    limb_sums: tuple[int, int]
    tokens: TokenList


@dataclass
class Sequence:
    prompt: list[int]
    completion: list[int]
    sampling: Sampling | None
    # The token lists fill in the rest. Rows and masks go by the index in the completion.
    truncation: Truncation | None = None
    listed_rows: dict[int, TokenList] = field(default_factory=dict)
    scored_rows: list[ScoredRow] = field(default_factory=list)
    masks: dict[int, int] = field(default_factory=dict)  # bit j of a mask allows token j

    @property
    def noisy(self) -> bool:
        return self.sampling is not None and self.truncation is None

    @property
    def has_lists(self) -> bool:
        return bool(self.truncation or self.listed_rows or self.scored_rows)

    def source_position(self, index: int) -> int:
        return len(self.prompt) - 1 + index

    def deciding_list(self, index: int) -> TokenList:
        if self.scored_rows and not self.noisy:
            return self.scored_rows[index].tokens
        return self.listed_rows.get(index, TokenList(self.completion[index]))
