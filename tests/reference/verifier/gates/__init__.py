"""Gate circuits and their proofs: docs/specification/gates.md."""
