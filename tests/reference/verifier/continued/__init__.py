"""Proof format 5, with its links, checkpoints and chains: docs/specification/continued.md."""
