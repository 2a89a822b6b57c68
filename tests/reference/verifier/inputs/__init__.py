"""Registrations and statements: docs/specification/inputs.md, with the layouts of docs/specification/proof-format.md."""
