"""The key of a root and a context."""

import re

from ..primitives.poseidon import POSEIDON252, STARKNET_PRIME
from ..primitives.transcript import Transcript


def key_of(root: bytes, context: bytes) -> int:
    transcript = Transcript.start("obelysk key", stretched=False, suite=POSEIDON252)
    transcript.absorb_words("root", root)
    transcript.absorb_words("context", context)
    return int.from_bytes(transcript.digest(), "big")


def parse_key(text: str) -> int:
    """Raises `ValueError` unless the text is an element of Starknet's field in hexadecimal."""
    if not re.fullmatch("0x[0-9a-fA-F]{1,64}", text) or int(text, 16) >= STARKNET_PRIME:
        raise ValueError("a key is 0x and a hexadecimal number below Starknet's prime")
    return int(text, 16)
