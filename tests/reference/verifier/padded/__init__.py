"""Padded statements, their choices, and key lists: docs/specification/padded.md."""
