"""A bias, penalties, min-p and their combinations with top-k, top-p and masks: docs/specification/decoding.md."""
