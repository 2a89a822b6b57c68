"""Checks `Content-Type`, with which a server could make a client read another text than the verifier. As in `npm/index.js`."""

import re

_UTF_8 = r'(?i:charset=(?:utf-?8|"utf-?8"))'
_OTHER_CHARSET = re.compile(rf"(?!{_UTF_8}[ \t]*(?:[;,]|\Z))(?i:charset)")
_ANSWER_TYPE = re.compile(rf"(application/json|text/event-stream)(?:; *{_UTF_8})?")


def names_other_charset(values: list[str]) -> bool:
    """Return whether any of these headers has a charset that is not plainly UTF-8. Parsers differ on which one counts."""
    return any(_OTHER_CHARSET.search(value) for value in values)


def is_answer_type(value: str, *, is_stream: bool) -> bool:
    """Return whether every client reads an answer of this type as the verifier does. Repeated headers are joined by commas.

    Some clients return the body as a string unless its type is `application/json`, in lower case. None does so for a stream.
    """
    found = _ANSWER_TYPE.fullmatch(value)
    return found is not None and (is_stream or found[1] == "application/json")
