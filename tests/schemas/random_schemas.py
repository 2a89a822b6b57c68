"""Writes seeded random schemas into a folder. They combine all keywords over a few small values."""

import json
import random
import sys
from pathlib import Path
from typing import Any

RANDOM = random.Random(1)
NAMES = ["a", "b", "ab", "é"]
NUMBERS = [-2, -0.5, 0, 0.25, 1, 1.5, 2, 3, 10, 12, 1e-7]
STRINGS = [*NAMES, "", "ba", "aab", "1", '"', "\n", "😀", "2024-02-29", "192.0.2.1"]
PATTERNS = ["a", "^a", "b$", "^a*$", r"^\w{2}$", r"\d", "^(?!ab)", "^(a|é)b?$", "^.$", r"[^\s]b"]
TYPES = ["null", "boolean", "integer", "number", "string", "array", "object"]
INSTANCES = 30


def some(values: list[Any]) -> list[Any]:
    return RANDOM.sample(values, RANDOM.randint(1, 2))


def instance(depth: int = 2) -> Any:
    kind = RANDOM.randrange(5 if depth else 3)
    if kind == 3:
        return [instance(depth - 1) for _ in range(RANDOM.randrange(4))]
    if kind == 4:
        return {name: instance(depth - 1) for name in RANDOM.sample(NAMES, RANDOM.randrange(4))}
    return RANDOM.choice([[None, True, False], NUMBERS, STRINGS][kind])


def schema(depth: int) -> Any:
    if RANDOM.random() < 0.1:
        return RANDOM.random() < 0.5

    def part() -> Any:
        return schema(depth - 1)

    def child() -> Any:
        return {"$ref": "#"} if RANDOM.random() < 0.1 else part()

    keywords = {
        "type": lambda: some(TYPES),
        "const": instance,
        "enum": lambda: [instance(1) for _ in range(4)],
        "minimum maximum exclusiveMinimum exclusiveMaximum": lambda: RANDOM.choice(NUMBERS),
        "multipleOf": lambda: RANDOM.choice([0.25, 0.3, 1, 2]),
        "minLength maxLength minItems maxItems minProperties maxProperties": lambda: RANDOM.randrange(4),
        "pattern": lambda: RANDOM.choice(PATTERNS),
        "format": lambda: RANDOM.choice(["date", "ipv4"]),
        "required": lambda: some(NAMES),
        "uniqueItems": lambda: RANDOM.random() < 0.5,
        "dependentRequired": lambda: {RANDOM.choice(NAMES): some(NAMES)},
    }
    if depth:
        keywords |= {
            "allOf anyOf oneOf": lambda: [part() for _ in range(RANDOM.randint(1, 3))],
            "not if then else propertyNames": part,
            "items contains additionalProperties unevaluatedItems unevaluatedProperties": child,
            "prefixItems": lambda: [child() for _ in range(RANDOM.randint(1, 2))],
            "properties": lambda: {name: child() for name in some(NAMES)},
            "patternProperties": lambda: {name: child() for name in some(PATTERNS)},
            "dependentSchemas": lambda: {RANDOM.choice(NAMES): part()},
        }
    choices = [(name, make) for names, make in keywords.items() for name in names.split()]
    return {name: make() for name, make in RANDOM.sample(choices, RANDOM.randint(1, 2 + 2 * depth))}


if __name__ == "__main__":
    folder = Path(sys.argv[1])
    folder.mkdir(parents=True, exist_ok=True)
    for index in range(int(sys.argv[2])):
        tests = [{"data": instance()} for _ in range(INSTANCES)]
        root = {"not": schema(2)} if index % 3 == 0 else schema(2)
        (folder / f"{index}.json").write_text(json.dumps({"schema": root, "tests": tests}))
