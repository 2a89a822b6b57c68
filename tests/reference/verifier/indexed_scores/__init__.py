"""The circuit and the histogram with which a long link proves attention: docs/specification/indexed-scores.md."""
