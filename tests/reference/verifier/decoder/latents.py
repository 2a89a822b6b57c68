"""The projection that q, k and v read in place of the norm. Maps go by token block."""

from ..constraints.circuit import Circuit
from ..constraints.expression import Column, Sent
from ..constraints.items import Matrix
from ..inputs.features import Latents
from .projection_norm import normalise_projection
from .weights import claim_input, project


def claim_latents(circuit: Circuit, latents: Latents, matrices: list[Matrix], norms: dict[int, Sent]) -> dict[int, Sent]:
    joined: dict[int, list[Column]] = {t: [] for t in norms}
    end = 0
    for j, channels in enumerate(latents.parts):
        start, end = end, end + (channels >> latents.block_log)
        part = {t: project(circuit, norm, matrices[start:end], None) for t, norm in norms.items()}
        for t, y in part.items():
            joined[t] += normalise_projection(circuit, y, latents.epsilons[j]) if j < 2 else y
    return {t: claim_input(circuit, blocks) for t, blocks in joined.items()}
