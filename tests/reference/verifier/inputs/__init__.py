"""Registrations and statements: docs/specification/inputs.md, with the layouts of docs/proof-format.md."""
