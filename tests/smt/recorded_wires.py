"""Reads the gates of an exported gadget, and gives z3 their constraints on all wires."""

import json
from dataclasses import dataclass

import z3

P = 2**31 - 1
# The addresses of a computation's output, which no gadget reads, and the one that padding rows write.
IGNORED_ADDRESSES = {*range(2, 10), 22}
MAX_WORK = 200_000_000

# A linear form mod p: the coefficient of each unknown, and under "" the constant.
Form = dict[str, int]
# The four coordinates of a wire.
Value = list[Form]

# The gates that XOR and mix are uninterpreted functions of opaque words, so a claim holds whatever they compute.
WORD = z3.DeclareSort("Word")
AS_WORD = z3.Function("word", z3.IntSort(), WORD)
XOR = z3.Function("xor", *[WORD] * 4)
MIX = [z3.Function(f"mix{k}", *[WORD] * 7) for k in range(4)]


@dataclass(frozen=True)
class Gate:
    kind: str
    coefficient: int
    addresses: list[int]
    written: list[int]

    def checks_bit(self) -> bool:
        a, b, _, result, *_ = [*self.addresses, -1, -1]
        return self.kind == "MulAdd" and self.coefficient == 0 and a == b == result and not self.written

    def is_equation(self) -> bool:
        return not self.written and not self.checks_bit()


def combination(*terms: tuple[int, Form]) -> Form:
    total: Form = {}
    for factor, form in terms:
        for name, coefficient in form.items():
            total[name] = (total.get(name, 0) + factor * coefficient + P // 2) % P - P // 2
    return {name: coefficient for name, coefficient in total.items() if coefficient}


def base(form: Form) -> Value:
    return [form, {}, {}, {}]


def times_constant(constant: list[int], value: Value) -> Value:
    """Multiplies by x + y·i, where i² = -1."""
    x, y, *rest = constant
    assert not any(rest), "a constant beyond the complex field"
    pairs = (value[:2], value[2:])
    return [part for re, im in pairs for part in (combination((x, re), (-y, im)), combination((x, im), (y, re)))]


class Wires:
    """The values of all wires as linear forms, with the constraints of the gates."""

    def __init__(self, gates: list[Gate]) -> None:
        self.solver = z3.Solver()
        self.solver.set("rlimit", MAX_WORK)
        self.bounds: dict[str, tuple[int, int]] = {"": (1, 1)}
        self.values: dict[int, Value] = {0: base({}), 1: base({"": 1})}
        self.opaque_words: dict[int, z3.ExprRef] = {}
        self.bits = {gate.addresses[0] for gate in gates if gate.checks_bit()}
        # A wire is written before it is read, and addresses increase.
        for gate in sorted(gates, key=lambda gate: min(gate.written, default=2**32)):
            if gate.kind in ("Xor", "Mix"):
                self.connect_opaque(gate)
            elif not gate.checks_bit():
                self.connect(gate)
        # A hint that is a bit has its bounds already, but a computed wire has not.
        for first, *others in (self.values[address] for address in sorted(self.bits)):
            is_one = self.is_zero(combination((1, first), (-1, {"": 1})))
            self.solver.add(z3.Or(self.is_zero(first), is_one), *map(self.is_zero, others))

    def unknown(self, largest: int, least: int = 0) -> Form:
        name = f"x{len(self.bounds)}"
        self.bounds[name] = least, largest
        self.solver.add(z3.Int(name) >= least, z3.Int(name) <= largest)
        return {name: 1}

    def integer(self, form: Form) -> z3.ArithRef:
        return z3.Sum(z3.IntVal(0), *(factor * z3.Int(name) if name else z3.IntVal(factor) for name, factor in form.items()))

    def span(self, form: Form) -> tuple[int, int]:
        ends = [[factor * end for end in self.bounds[name]] for name, factor in form.items()]
        return sum(map(min, ends)), sum(map(max, ends))

    def is_zero(self, form: Form) -> z3.BoolRef:
        low, high = self.span(form)
        multiples = range(-(-low // P), high // P + 1)
        if len(multiples) > 8:
            return self.integer(form) % P == 0
        return z3.Or([self.integer(form) == k * P for k in multiples])

    def product(self, a: Value, b: Value) -> Value:
        for factor, other in ((a, b), (b, a)):
            if all(form.keys() <= {""} for form in factor):
                return times_constant([form.get("", 0) for form in factor], other)
        for factor, other in ((a, b), (b, a)):
            low, high = self.span(factor[0])
            if not any(factor[1:]) and high - low <= 8:
                return [self.by_cases(factor[0], range(low, high + 1), form) if form else {} for form in other]
        raise ValueError("a product of two wires, neither of which is small")

    def by_cases(self, small: Form, cases: range, form: Form) -> Form:
        """Returns the product of two forms as integers. Reducing it mod p would make a chain of products hard for z3."""
        ends = [case * end for case in cases for end in self.span(form)]
        result = self.unknown(max(ends), least=min(ends))
        factor, other, product = map(self.integer, (small, form, result))
        for case in cases:
            self.solver.add(z3.Implies(factor == case, product == case * other))
        return result

    def ports(self, gate: Gate) -> list[Value]:
        """Returns the values that a gate's cells give its ports."""
        known = [self.values.get(address) for address in gate.addresses]
        if gate.kind == "MulAdd":
            a, b, c = (self.values[address] for address in gate.addresses[:3])
            pairs = zip(self.product(a, b), c, strict=True)
            return [a, b, c, [combination((1, form), (gate.coefficient, addend)) for form, addend in pairs]]
        if gate.kind == "Encode":
            low, high = self.unknown(0xFFFF), self.unknown(0x7FFF)
            element = combination((1, low), (1 << 16, high))
            self.solver.add(self.integer(element) != P)
            return [base(element), [low, high, {}, {}]]
        if gate.kind == "Bytes":
            parts = [self.unknown(255) for _ in range(4)]
            limbs = [combination((1, parts[k]), (256, parts[k + 1])) for k in (0, 2)]
            return [[*limbs, {}, {}], *map(base, parts)]
        assert gate.kind == "Coordinates", gate.kind
        if gate.addresses[0] in self.bits:
            parts = base(self.unknown(1))
        else:
            parts = known[0] or [part[0] if part else self.unknown(P - 1) for part in known[1:]]
        return [parts, *map(base, parts)]

    def connect(self, gate: Gate) -> None:
        for address, value in zip(gate.addresses, self.ports(gate), strict=True):
            if address in gate.written:
                self.values[address] = value
            else:
                pairs = zip(value, self.values[address], strict=True)
                self.solver.add([self.is_zero(combination((1, a), (-1, b))) for a, b in pairs])

    def connect_opaque(self, gate: Gate) -> None:
        functions = MIX if gate.kind == "Mix" else [XOR]
        inputs, results = gate.addresses[: -len(functions)], gate.addresses[-len(functions) :]
        assert results == gate.written
        operands = list(map(self.opaque_word, inputs))
        for address, function in zip(results, functions, strict=True):
            self.opaque_words[address] = function(*operands)
        # Arithmetic reads the limbs of a hash's state, but never those of a mixed word.
        if gate.kind == "Xor":
            self.values[results[0]] = [self.unknown(0xFFFF), self.unknown(0xFFFF), {}, {}]
            self.solver.add(AS_WORD(self.word(results[0])) == self.opaque_words[results[0]])

    def opaque_word(self, address: int) -> z3.ExprRef:
        if address not in self.opaque_words:
            self.opaque_words[address] = AS_WORD(self.word(address))
        return self.opaque_words[address]

    def element(self, address: int) -> z3.ArithRef:
        """Returns the integer below p of a hint in M31."""
        first, *others = self.values[address]
        low, high = self.span(first)
        assert not any(others) and low >= 0 and high <= P
        return self.integer(first)

    def word(self, address: int) -> z3.ArithRef:
        low, high, *_ = self.values[address]
        return self.integer(low) + (1 << 16) * self.integer(high)

    def equals(self, address: int, integer: z3.ArithRef) -> z3.BoolRef:
        first, *others = self.values[address]
        return z3.And((self.integer(first) - integer) % P == 0, *map(self.is_zero, others))


@dataclass(frozen=True)
class Gadget:
    name: str
    sizes: list[int]
    words: list[int]
    elements: list[int]
    gates: list[Gate]


def read(line: str) -> Gadget:
    fields = json.loads(line)
    gates = [
        Gate(kind, coefficient, [address for address, _ in ports], [address for address, writes in ports if writes])
        for kind, coefficient, ports in fields.pop("gates")
    ]
    return Gadget(**fields, gates=[gate for gate in gates if IGNORED_ADDRESSES.isdisjoint(gate.addresses)])
