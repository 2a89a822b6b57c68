"""The checks of the fixed columns to which a key commits: docs/specification/wiring.md."""
