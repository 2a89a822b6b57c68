"""Parses `proof.obk`. Most lengths follow from the circuits, which are therefore built here."""

from dataclasses import dataclass, replace

from ..constraints.circuit import Circuit
from ..constraints.expression import Column
from ..constraints.layout import Layout
from ..continued.checkpoint import Checkpoint
from ..continued.link import Link
from ..continued.slots import link_slots
from ..continued.state import StateOracle, StateTree, state_oracles
from ..decoder.build import build_circuit
from ..indexed_scores.proof import Histogram, read_histogram
from ..indexed_scores.selection import is_indexed_link
from ..inputs.header import Header, read_header
from ..inputs.ranges import check_ranges
from ..inputs.reader import Reader
from ..inputs.registration import Registration
from ..inputs.rows import Rows, lay_out_rows
from ..inputs.segments import Span, divide
from ..outcomes import require
from ..primitives.field import Felts
from ..primitives.integers import Array, ceil_div, lg
from ..primitives.sumcheck import GrindingRound
from .tree import TreeLayer, read_tree

FOLDS_PER_WORD = 3


@dataclass(frozen=True)
class FinalMessages:
    rounds: list[Felts]
    column_values: Felts
    nonces: list[int]


@dataclass(frozen=True)
class SpanProof:
    segments: Span
    circuit: Circuit
    layout: Layout
    histogram: Histogram | None
    tree: list[TreeLayer]
    accumulators: Felts
    product_rounds: list[Felts]
    claims: Felts
    weight_claims: Felts
    final: FinalMessages
    row_rounds: list[GrindingRound]
    states: list[StateOracle]
    further_row_rounds: list[list[GrindingRound]]  # of each state, and then of the histogram

    @property
    def oracle_names(self) -> list[str]:
        return ["weight", "value", *(state.tree.name for state in self.states), *(["histogram"] if self.histogram else [])]


@dataclass(frozen=True)
class OpenedOracle:
    symbols: Array
    multiproof: list[bytes]


@dataclass(frozen=True)
class OpenedWord:
    symbols: Felts
    multiproof: list[bytes]


@dataclass(frozen=True)
class Opening:
    joint_rounds: list[Felts]
    values: Felts
    theta_nonces: list[int]
    word_roots: list[bytes]
    fold_rounds: list[list[GrindingRound]]  # by word
    message: Felts
    query_nonce: int
    oracles: list[OpenedOracle]
    words: list[OpenedWord]


@dataclass(frozen=True)
class GroupProof:
    weight_root: bytes
    value_root: bytes
    spans: list[SpanProof]
    opening: Opening


@dataclass(frozen=True)
class Proof:
    header: Header
    rows: Rows
    groups: list[GroupProof]

    @property
    def spans(self) -> list[SpanProof]:
        return [span for group in self.groups for span in group.spans]


def read_proof(reader: Reader, registration: Registration) -> Proof:
    """Reads a proof of format 3 or 4."""
    check_ranges(registration)
    proof = read_groups(reader, registration, read_header(reader, registration), parent=None)
    require(reader.remaining == 0, "the proof has trailing bytes")
    return proof


def read_groups(reader: Reader, registration: Registration, header: Header, parent: Checkpoint | None) -> Proof:
    """Reads what follows a header. In a link, some lengths depend on the size of the parent's state."""
    model = registration.model
    rows = lay_out_rows(model, header.sequences, format_4=registration.several_groups, link=header.link, padding=header.padding)
    rows = replace(rows, indexed=is_indexed_link(model, rows, stretched=registration.stretched))
    if header.link and model.is_hybrid:
        rows = replace(rows, slots=link_slots(header.link, parent))
    groups = divide(registration, rows)
    boundaries = sum(len(group) for group in groups) - 1
    require(len(header.value_roots) == len(groups), "the number of value roots is wrong")
    require(len(header.boundary_values) == 2 * len(rows.blocks) * boundaries, "the number of boundary values is wrong")

    parsed = []
    for index, (group, value_root) in enumerate(zip(groups, header.value_roots, strict=True)):
        weight_root = group[0][0].weight_root
        require(value_root != weight_root, "a group's values have the root of its weights")
        trees = state_trees(header.link, parent, index)
        spans = [read_span(reader, span, build_circuit(model, rows, span), trees) for span in group]
        opening = read_opening(reader, model.row_log, [name for span in spans for name in span.oracle_names])
        parsed.append(GroupProof(weight_root, value_root, spans, opening))
    return Proof(header, rows, parsed)


def state_trees(link: Link | None, parent: Checkpoint | None, group: int) -> list[StateTree]:
    trees = [StateTree("own state", link.state_roots[group], link.rows)] if link else []
    return trees + ([StateTree("parent state", parent.state_roots[group], len(parent.ids))] if parent else [])


def read_span(reader: Reader, segments: Span, circuit: Circuit, trees: list[StateTree]) -> SpanProof:
    layout = Layout(circuit)
    states = state_oracles(circuit, trees)
    further = [(state.tree.name, state.rows) for state in states]
    histogram = None
    if circuit.indexed_blocks:
        # An indexed layer is a span of its own.
        (segment,) = segments
        histogram = read_histogram(reader, circuit, circuit.model.layers[segment.layer].score_shift)
        further.append(("histogram", histogram.rows))
    return SpanProof(
        segments,
        circuit,
        layout,
        histogram,
        tree=read_tree(reader, "tree", layout.tree_depth),
        accumulators=reader.felts("accumulators", len(circuit.products)),
        product_rounds=[reader.felts("product round", 3) for _ in range(layout.product_rounds)],
        claims=reader.felts("claims", len(circuit.claims)),
        weight_claims=reader.felts("weight claims", len(circuit.matrices)),
        final=read_final_messages(reader, circuit.columns, layout.value_rows),
        row_rounds=read_grinding_rounds(reader, "row round", lg(layout.weight_rows)),
        states=states,
        further_row_rounds=[read_grinding_rounds(reader, f"{name} row round", lg(rows)) for name, rows in further],
    )


def read_final_messages(reader: Reader, columns: list[Column], rows: int) -> FinalMessages:
    return FinalMessages(
        rounds=[reader.felts("final round", 4) for _ in range(max(column.variables for column in columns))],
        column_values=reader.felts("column values", len(columns)),
        nonces=[reader.u64("nonce of r") for _ in range(lg(rows))],
    )


def read_opening(reader: Reader, row_log: int, oracles: list[str]) -> Opening:
    """`oracles` has a name for each, which its fields get."""
    words = ceil_div(max(row_log - 4, 0), FOLDS_PER_WORD)
    return Opening(
        joint_rounds=[reader.felts("joint round", 2) for _ in range(row_log)],
        values=reader.felts("values at zeta", len(oracles)),
        theta_nonces=[reader.u64("nonce of theta") for _ in range(lg(len(oracles)))],
        word_roots=reader.digests("roots of words", words),
        fold_rounds=[read_grinding_rounds(reader, "fold round", FOLDS_PER_WORD) for _ in range(words)],
        message=reader.felts("message", 1 << (row_log - FOLDS_PER_WORD * words)),
        query_nonce=reader.u64("query nonce"),
        oracles=[read_oracle(reader, name) for name in oracles],
        words=[read_word(reader) for _ in range(words)],
    )


def read_grinding_rounds(reader: Reader, name: str, count: int) -> list[GrindingRound]:
    return [GrindingRound(reader.felts(name, 2), reader.u64(f"nonce of a {name}")) for _ in range(count)]


def read_oracle(reader: Reader, kind: str) -> OpenedOracle:
    symbols = reader.symbols(f"{kind} symbols", reader.count(f"{kind} symbols"))
    return OpenedOracle(symbols, reader.digests(f"{kind} digests", reader.count(f"{kind} digests")))


def read_word(reader: Reader) -> OpenedWord:
    symbols = reader.felts("word symbols", reader.count("word symbols"))
    return OpenedWord(symbols, reader.digests("word digests", reader.count("word digests")))
