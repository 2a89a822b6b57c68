"""The circuit of a delta slice, with the slots of a link: docs/specification/delta-rule.md."""
