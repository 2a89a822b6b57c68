"""A verifier that follows docs/specification page by page. Start at `verify.py`."""
