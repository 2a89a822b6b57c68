"""Gaps, log-probabilities, top-k, top-p and masks: docs/specification/token-lists.md."""
