"""Proves that the eight gates compute their functions for every witness: python3 tests/smt/frozen_gates.py FILE.

The six frozen gates are read from the contract's own table, so this checks what is deployed. The unit tests of obelysk-gates
write the two gates for sampling to FILE, if EXPORT_SAMPLING_GATES names it.

Three things are assumed, which tests/reference checks for a key: the byte table is true, a port for a word reads two limbs
of 16 bits, and a scale of noise has its true products. So is that only 0 and 1 solve b² = b.
"""

import sys
import time
from collections.abc import Callable
from pathlib import Path

from field_gates import coordinates, encode, multiply_and_add
from gate_rows import Row, Unproved, read_rows
from gumbel_gate import gumbel
from philox_gate import philox
from word_gates import mix, split_into_bytes, xor

CONTRACT = Path(__file__).resolve().parents[2] / "protocol/cairo/compressed/src/circuit.cairo"

Proof = Callable[[Row], None]
# By the numbers of a gate's ports, lookups and constraints.
PROOFS: dict[tuple[int, int, int], Proof] = {
    (4, 0, 4): multiply_and_add,
    (5, 0, 0): coordinates,
    (2, 3, 1): encode,
    (5, 2, 0): split_into_bytes,
    (4, 8, 0): xor,
    (10, 18, 0): mix,
    (10, 238, 20): philox,
    (3, 17, 15): gumbel,
}


def objection(proof: Proof, row: Row) -> str | None:
    try:
        proof(row)
    except Unproved as reason:
        return str(reason)
    return None


def main() -> int:
    rows = [row for path in (CONTRACT, Path(sys.argv[1])) for row in read_rows(path.read_text(encoding="utf-8"))]
    failures = []
    unseen = set(PROOFS.values())
    for row in rows:
        start = time.process_time()
        size = len(row.ports), len(row.lookups), len(row.constraints)
        if size not in PROOFS:
            failures.append(f"no proof is for a gate with {size} ports, lookups and constraints")
            continue
        proof = PROOFS[size]
        if reason := objection(proof, row):
            failures.append(f"{proof.__name__}: {reason}")
        # The controls: without any one lookup or constraint, the proof must fail. One block of each gate is enough.
        controls = dict(row.weakened()) if proof in unseen else {}
        failures += [f"{proof.__name__}: passes without {name}" for name, own in controls.items() if not objection(proof, own)]
        unseen.discard(proof)
        print(f"{proof.__name__}: one block and {len(controls)} controls checked in {time.process_time() - start:.1f} s")
    failures += [f"{proof.__name__}: has no block" for proof in unseen]
    for failure in failures:
        print(f"FAILED {failure}", file=sys.stderr)
    return 1 if failures else 0


if __name__ == "__main__":
    sys.exit(main())
