"""Public data that the verifier computes itself: docs/specification/tables.md."""
