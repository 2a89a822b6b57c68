"""A prompt with its completion, and what the statement says about the completion's logits."""

from dataclasses import dataclass, field

MILLION = 10**6


@dataclass(frozen=True)
class Sampling:
    temperature_thousandths: int
    seed: int


@dataclass(frozen=True)
class Truncation:
    top_k: int
    top_p_millionths: int


@dataclass(frozen=True)
class Decoding:
    """All values but top-k are in millionths. The defaults are neutral."""

    top_k: int = 0
    top_p: int = MILLION
    min_p: int = 0
    repetition_penalty: int = MILLION
    presence_penalty: int = 0
    frequency_penalty: int = 0
    biases: dict[int, int] = field(default_factory=dict)  # by token

    @property
    def adjusted(self) -> bool:
        return self != Decoding(self.top_k, self.top_p)

    @property
    def grows(self) -> bool:
        return self.top_k > 100

    @property
    def always_bounded(self) -> bool:
        return self.adjusted or self.grows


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
    truncation: Truncation | None = None  # only if lists prove it, and not bounds
    listed_rows: dict[int, TokenList] = field(default_factory=dict)
    scored_rows: list[ScoredRow] = field(default_factory=list)
    masks: dict[int, int] = field(default_factory=dict)  # bit j of a mask allows token j
    # Only a bounded sequence has these.
    decoding: Decoding = field(default_factory=Decoding)
    candidates: list[dict[int, int]] = field(default_factory=list)  # for each position, its tokens with their logits
    # Only the own statement of a link has these.
    inherited: list[int] = field(default_factory=list)  # the ids of the text before `prompt`
    answer_start: int | None = None  # a

    @property
    def text(self) -> list[int]:
        return self.inherited + self.prompt + self.completion

    @property
    def completion_start(self) -> int:
        return len(self.inherited) + len(self.prompt)

    @property
    def whole_prompt(self) -> list[int]:
        """All ids before the answer, on which noise and penalties depend."""
        return self.prompt if self.answer_start is None else self.text[: self.answer_start]

    def answer_before(self, index: int) -> list[int]:
        """Returns the answer so far at a token of the completion, including the part in earlier links."""
        return self.text[len(self.whole_prompt) : self.completion_start + index]

    @property
    def bounded(self) -> bool:
        return bool(self.candidates)

    @property
    def noisy(self) -> bool:
        return self.sampling is not None and self.truncation is None and not self.bounded

    @property
    def has_lists(self) -> bool:
        return bool(self.truncation or self.listed_rows or self.scored_rows)

    @property
    def scored_rows_decide(self) -> bool:
        return bool(self.scored_rows) and not (self.noisy or self.masks or self.bounded)

    def source_position(self, index: int) -> int:
        return self.completion_start - 1 + index

    def deciding_list(self, index: int) -> TokenList:
        if self.scored_rows_decide:
            return self.scored_rows[index].tokens
        return self.listed_rows.get(index, TokenList(self.completion[index]))
