"""Validates instances with the jsonschema package, corrected where Python differs from the standard."""

import json
from collections.abc import Iterator
from fractions import Fraction
from functools import cache
from types import SimpleNamespace
from typing import Any

import jsonschema
import regress
from jsonschema import _keywords, _legacy_keywords, _utils
from referencing import Registry

# Grammar 2 treats these formats as annotations.
IGNORED_FORMATS = {"color"}
FORMATS = jsonschema.FormatChecker([])
FORMATS.checkers = {
    name: checker
    for name, checker in jsonschema.Draft202012Validator.FORMAT_CHECKER.checkers.items()
    if name not in IGNORED_FORMATS
}


class Number(float):
    """A double that remembers its text, because `multipleOf` is about the decimal value."""

    text: str


def number(text: str) -> Number:
    value = Number(text)
    value.text = text
    return value


def parse(text: str) -> Any:
    return json.loads(text, parse_float=number)


@cache
def regex(pattern: str) -> regress.Regex:
    try:
        return regress.Regex(pattern, "u")
    except regress.RegressError:
        return regress.Regex(pattern)


@FORMATS.checks("regex", raises=regress.RegressError)
def is_regex(instance: Any) -> bool:
    return not isinstance(instance, str) or regex(instance) is not None


def multiple_of(validator: Any, step: float, instance: Any, _: Any) -> Iterator[Exception]:
    if validator.is_type(instance, "number"):
        value = Fraction(getattr(instance, "text", str(instance)))
        if value % Fraction(str(step)):
            yield jsonschema.ValidationError(f"{instance} is no multiple of {step}")


# Patterns are those of ECMA-262, in which `\d`, `\s`, `.` and `$` differ from Python's.
for module in _keywords, _legacy_keywords, _utils:
    module.re = SimpleNamespace(search=lambda pattern, text: regex(pattern).find(text))
for draft in "4", "6", "7", "201909", "202012":
    getattr(jsonschema, f"Draft{draft}Validator").VALIDATORS["multipleOf"] = multiple_of


def fault(schema: Any, instance: Any) -> str | None:
    """Returns why an instance is invalid, if it is."""
    default = jsonschema.Draft202012Validator
    validator = jsonschema.validators.validator_for(schema, default=default)
    errors = validator(schema, format_checker=FORMATS, registry=Registry()).iter_errors(instance)
    return next((error.message for error in errors), None)
