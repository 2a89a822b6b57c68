"""The cases and verdicts of `compare.py`."""
