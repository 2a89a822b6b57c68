"""The circuits of an int16 decoder: docs/specification/decoder.md. The order of all steps is part of the format."""
