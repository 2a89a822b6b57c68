"""Writes the schemas of ordinary Pydantic field types into a folder, each with an instance."""

import ipaddress as ip
import json
import sys
from collections import deque
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from pathlib import Path
from typing import Annotated, Any, Literal
from uuid import UUID

import pydantic as p


class Cat(p.BaseModel):
    kind: Literal["cat"]
    lives: int = 9


class Dog(p.BaseModel):
    kind: Literal["dog"]
    name: str


class Tree(p.BaseModel):
    children: list["Tree"] = []


Colour = Enum("Colour", {"RED": "red", "GREEN": "green"})
Level = Enum("Level", {"LOW": 1, "HIGH": 2})
ID = "123e4567-e89b-42d3-a456-426614174000"
FIELDS: dict[str, tuple[Any, Any]] = {
    "str": (str, 'a "é" 😀\n'),
    "int": (int, -12),
    "float": (float, 1.602e-19),
    "bool": (bool, True),
    "bytes": (bytes, b"ab"),
    "any": (Any, {"a": [None]}),
    "optional": (int | None, None),
    "union": (int | str, "a"),
    "literal": (Literal["a", 1], 1),
    "enum": (Colour, "red"),
    "int_enum": (Level, 2),
    "positive_int": (p.PositiveInt, 1),
    "positive_float": (p.PositiveFloat, 3e-4),
    "fraction_bounds": (p.confloat(ge=0.01, lt=0.5), 0.25),
    "multiple": (p.confloat(multiple_of=0.25), 1.75),
    "length": (p.constr(min_length=2, max_length=40), "abc"),
    "pattern": (p.constr(pattern=r"^[A-Z]{2}-\d+$"), "AB-12"),
    "decimal": (Decimal, "1.50"),
    "money": (p.condecimal(max_digits=8, decimal_places=2), "19.99"),
    "date": (date, date(2024, 2, 29)),
    "datetime": (datetime, datetime(2024, 2, 29, 12, tzinfo=UTC)),
    "time": (time, time(12, 30, tzinfo=UTC)),
    "timedelta": (timedelta, timedelta(days=2, hours=3)),
    "uuid": (UUID, ID),
    "uuid4": (p.UUID4, ID),
    "email": (p.EmailStr, "ada@example.com"),
    "url": (p.AnyUrl, "ftp://example.com/a"),
    "http_url": (p.HttpUrl, "https://example.com/a?b=c#d"),
    "ipv4": (ip.IPv4Address, "192.0.2.1"),
    "ipv6": (ip.IPv6Address, "2001:db8::1"),
    "any_ip": (p.IPvAnyAddress, "2001:db8::1"),
    "network": (ip.IPv4Network, "192.0.2.0/24"),
    "path": (Path, "a/b"),
    "secret": (p.SecretStr, "a"),
    "list": (p.conlist(int, min_length=1, max_length=3), [1, 2]),
    "deque": (deque[int], [1]),
    "tuple": (tuple[int, str], (1, "a")),
    "open_tuple": (tuple[int, ...], (1, 2)),
    "set_of_enums": (set[Colour], ["red", "green"]),
    "set_of_strings": (set[str], ["a", "ab"]),
    "set_of_ints": (set[int], [1, 12]),
    "dict": (dict[str, int], {"a": 1}),
    "dict_of_enums": (dict[Colour, int], {"red": 1}),
    "model": (Cat, {"kind": "cat"}),
    "tagged_union": (Annotated[Cat | Dog, p.Field(discriminator="kind")], {"kind": "cat"}),
    "recursive": (Tree, {"children": [{}]}),
}

if __name__ == "__main__":
    folder = Path(sys.argv[1])
    folder.mkdir(parents=True, exist_ok=True)
    for name, (annotation, value) in FIELDS.items():
        model = p.create_model("Model", value=(annotation, ...))
        test = {"data": model(value=value).model_dump(mode="json")}
        case = {"schema": model.model_json_schema(), "tests": [test]}
        (folder / f"{name}.json").write_text(json.dumps(case))
