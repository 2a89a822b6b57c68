"""What a circuit consists of: docs/specification/constraints.md."""
