"""Changes one integer weight of a quantised model, for the benchmark's check that a proof is bound to the weights.

The quantiser folds norms into the matrices and centres or rotates them, so a change of one float weight can move several
integers. The change is therefore made in a segment file, whose layout docs/specification/proof-format.md describes.
"""

import hashlib
import struct
from pathlib import Path
from typing import Any, Final

# The first layer. Segment 0 is the embedding, of which a request reads only some rows.
SEGMENT: Final = "segment-0001.bin"
# The magic, and the version for int16 weights.
HEADER: Final = b"OBKS\x02\x00"
# The header is followed by a u16 count of matrices.
FIRST_MATRIX: Final = len(HEADER) + 2
CHECKSUM_BYTES: Final = 32


def perturb(model: Path) -> dict[str, Any]:
    """Moves one weight of the first layer's first matrix by 1 towards zero, and returns the benchmark's record of the change.

    A smaller weight keeps its row within the bounds that registration checks.
    """
    # Imported here, so that the other subcommands need only the standard library.
    import blake3

    path = model / SEGMENT
    data = bytearray(path.read_bytes())
    if not data.startswith(HEADER):
        raise SystemExit(f"adapter: {path} is not a segment with int16 weights")
    before = hashlib.sha256(data).hexdigest()
    name_end = FIRST_MATRIX + 1 + data[FIRST_MATRIX]
    name = data[FIRST_MATRIX + 1 : name_end].decode()
    inputs, outputs = struct.unpack_from("<II", data, name_end)
    low = name_end + 8
    high = low + inputs * outputs
    # A weight is low + 256 * high. With these digits it is positive, and subtracting 1 needs no carry.
    index = next(at for at in range(inputs * outputs) if 0 < data[low + at] < 128 and data[high + at] < 128)
    old = data[low + index] + 256 * data[high + index]
    data[low + index] -= 1
    data[-CHECKSUM_BYTES:] = blake3.blake3(data[:-CHECKSUM_BYTES]).digest()
    path.write_bytes(data)
    return {
        "tensor": f"{SEGMENT}:{name}",
        "index": index,
        "old": old,
        "new": old - 1,
        "unit": "one step of a committed int16 weight",
        "digest_w": f"sha256:{before}",
        "digest_w_prime": f"sha256:{hashlib.sha256(data).hexdigest()}",
        "digest_tool": f"SHA-256 of {SEGMENT}, which `obelysk model quantise` writes",
    }
