"""The router and the slots of a layer with experts: docs/specification/experts.md."""
