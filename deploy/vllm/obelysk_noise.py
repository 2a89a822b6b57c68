"""A logits processor for vLLM that adds Obelysk's sampling noise, so that sampled answers can be proved.

    PYTHONPATH=deploy/vllm vllm serve MODEL --logits-processors obelysk_noise:ObelyskNoise

`obelysk serve --upstream` asks for greedy decoding and sends what determines the noise in `vllm_xargs`. The largest noisy
logit is a sample at the requested temperature. Requests without that argument are not changed.

The noise is defined in protocol/src/circuit/sampling.rs. It is computed here with logarithms instead of tables, which
differs by less than 0.0001 nats.
"""

from __future__ import annotations

from dataclasses import dataclass

import torch
from vllm.config import VllmConfig
from vllm.sampling_params import SamplingParams
from vllm.v1.worker.gpu.sample.logits_processor import LogitsContext, LogitsProcessor, LogitsProcRequestState

ARGUMENT = "obelysk_noise"
FORMAT = 1
# `obelysk serve` recognises the processor by these words.
REFUSAL = f"`{ARGUMENT}` is not Obelysk's noise in format {FORMAT}"
MAX_FRACTION_BITS = 30
WORD_BITS = 32
WORD_MASK = (1 << WORD_BITS) - 1
# Philox4x32-10 (Salmon et al. 2011) gives the random words of four tokens at a time.
PHILOX_ROUNDS = 10
PHILOX_MULTIPLIERS = (0xD2511F53, 0xCD9E8D57)
PHILOX_KEY_STEPS = (0x9E3779B9, 0xBB67AE85)
TOKENS_PER_GROUP = 4


@dataclass(frozen=True)
class NoiseSource:
    """All that determines the noise of one completion."""

    temperature: float
    # The two halves of the seed, then those of the prompt's hash.
    words: list[int]

    @classmethod
    def of_request(cls, params: SamplingParams) -> NoiseSource | None:
        argument = (params.extra_args or {}).get(ARGUMENT)
        if argument is None:
            return None
        try:
            version, fraction_bits, scale, *words = (int(number) for number in str(argument).split(","))
        except ValueError:
            raise ValueError(REFUSAL) from None
        are_words = len(words) == 4 and all(0 <= word <= WORD_MASK for word in [scale, *words])
        if version != FORMAT or not 0 <= fraction_bits <= MAX_FRACTION_BITS or not are_words:
            raise ValueError(REFUSAL)
        return cls(scale / (1 << fraction_bits), words)


def philox(counter: list[torch.Tensor], key: list[torch.Tensor]) -> list[torch.Tensor]:
    """Computes Philox on 32-bit words in int64 tensors. A product may wrap, which keeps all its 64 bits."""
    for _ in range(PHILOX_ROUNDS):
        first = counter[0] * PHILOX_MULTIPLIERS[0]
        second = counter[2] * PHILOX_MULTIPLIERS[1]
        counter = [
            ((second >> WORD_BITS) & WORD_MASK) ^ counter[1] ^ key[0],
            second & WORD_MASK,
            ((first >> WORD_BITS) & WORD_MASK) ^ counter[3] ^ key[1],
            first & WORD_MASK,
        ]
        key = [(word + step) & WORD_MASK for word, step in zip(key, PHILOX_KEY_STEPS, strict=True)]
    return counter


def gumbel_noise(words: torch.Tensor, positions: torch.Tensor, vocab: int) -> torch.Tensor:
    """Returns the noise at temperature 1 on the logits that follow each position, given each row's `NoiseSource.words`."""
    groups = torch.arange(-(-vocab // TOKENS_PER_GROUP), dtype=torch.int64, device=words.device)
    key_low, key_high, hash_low, hash_high = (words[:, column, None] for column in range(4))
    positions = torch.asarray(positions, dtype=torch.int64)
    random = philox([groups[None, :], positions[:, None], hash_low, hash_high], [key_low, key_high])
    by_token = torch.stack(random, -1).reshape(len(positions), -1)[:, :vocab]
    # Single precision would round the values near 1, which are the ones that win.
    uniform = (torch.asarray(by_token, dtype=torch.float64) + 0.5) / (1 << WORD_BITS)
    return -torch.log(-torch.log(uniform))


class ObelyskNoise(LogitsProcessor):  # type: ignore[misc]
    """Adds the noise to the logits of the requests that name it."""

    def __init__(self, _config: VllmConfig, req_states: LogitsProcRequestState) -> None:
        slots = req_states.max_num_reqs
        self.device = req_states.device
        self.words = torch.zeros((slots, 4), dtype=torch.int64, device=self.device)
        self.temperatures = torch.zeros(slots, dtype=torch.float64, device=self.device)
        # The slots with noise are also known on the host, so that skipping a batch needs no wait for the GPU.
        self.has_noise = [False] * slots

    @classmethod
    def validate_params(cls, sampling_params: SamplingParams) -> None:
        NoiseSource.of_request(sampling_params)

    def add_request(self, req_idx: int, sampling_params: SamplingParams) -> bool:
        source = NoiseSource.of_request(sampling_params)
        self.has_noise[req_idx] = source is not None
        self.temperatures[req_idx] = source.temperature if source else 0.0
        if source:
            self.words[req_idx] = torch.asarray(source.words, dtype=torch.int64, device=self.device)
        return source is not None

    def apply(self, logits: torch.Tensor, ctx: LogitsContext) -> torch.Tensor:
        if any(self.has_noise[slot] for slot in ctx.idx_mapping_np):
            slots = ctx.expanded_idx_mapping
            logits += self.temperatures[slots][:, None] * gumbel_noise(self.words[slots], ctx.pos, logits.shape[1])
        return logits
