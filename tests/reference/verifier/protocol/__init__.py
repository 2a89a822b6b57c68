"""Every message, challenge and check: docs/specification/protocol.md."""
