"""Assigns every committed column to a gadget. A column that is missing here fails the check.

Gadgets are listed in the order of the computation. Each is checked with only those equations that read nothing but its own
columns, the segment's inputs and columns that earlier gadgets have fixed. So a wrong order or pattern can only fail the check.
"""

from dataclasses import dataclass

from circuits import Interval


@dataclass(frozen=True)
class Gadget:
    """`columns`, `scratch`, `padded` and `reused` are regular expressions for whole column names."""

    name: str
    columns: str
    # Columns that need not be unique. No later gadget may rely on them.
    scratch: str = ""
    # Columns that may have cells which no equation reads.
    padded: str = ""
    # Columns of an earlier gadget whose equations the argument needs again.
    reused: str = ""
    # Whether the argument needs the bounds of the gadget's inputs. Otherwise an input may be any residue mod p.
    bounded_inputs: bool = False
    # Whether it also needs the constraints among those inputs, such as that one of several bits is set.
    constrained_inputs: bool = False
    # A bound on the columns that no lookup states. The solver proves it before later gadgets may use it.
    bound: Interval | None = None


# The solver sees no products, so it assumes these bounds of attention's sums, and nothing else. Only the gadget "mix" uses them.
# A mix is sum_j p_j v_j, where the weights p_j are not negative and add up to at most 2^15, and the values v_j have 16 bits.
ASSUMED_MIX: Interval = (-(2**30), 2**30 - 2**15)
# With fine attention that sum wraps, and has no bound. It is 32 times the sum over coarse values, plus a rest.
# fine.py derives the bounds of those two from exported equations.
COARSE_UNIT = 32
ASSUMED_COARSE_MIX: Interval = (-(2**30), 2**30 - 2**20)
ASSUMED_REST: Interval = (0, 31 * 2**20)
CARRY = r"mix\.\d+\.carry\.[01]"

# In the control circuits the solver must find a second witness for exactly these gadgets.
AMBIGUOUS_IN_CONTROL = {"projection", "residual stream", "next token", "hidden next token"}
# This gadget's result is part of the statement, so it is also checked across the heads that state different tokens.
NEXT_TOKEN = Gadget("next token", r"best\.\d+\.[01]|gap\.\d+\.[01]")


def norm(name: str) -> list[Gadget]:
    row = rf"{name}\.\d+\.row\."
    return [
        Gadget("norm: sums of squares", row + r"s\d\d[lh]"),
        Gadget("norm: digits", row + r"[gc]\d+"),
        Gadget(
            "norm: scale",
            row + r"(o\d+|recip|r0|r1|r1\.top)",
            # Used only where sigma is above 15, and otherwise free in their ranges.
            scratch=row + "(quotient|rest)",
            bounded_inputs=True,
        ),
        Gadget("norm: output", rf"{name}\.\d+\.\d+\.(u|fraction)"),
    ]


def residual_stream(name: str) -> Gadget:
    return Gadget("residual stream", rf"{name}\.\d+\.\d+\.(x0|x1|x2|wrap|top)")


def branch(name: str) -> list[Gadget]:
    """A branch's addition to the stream, after its post-norm if it has one."""
    return [residual_stream(f"{name}_branch"), *norm(f"{name}_post_norm"), residual_stream(name)]


def ranking(title: str, name: str) -> list[Gadget]:
    return [
        # Keys have 29 bits, but the ranking needs only this looser bound.
        Gadget(f"{title}: keys", rf"{name}\.key", bounded_inputs=True, bound=(-(2**29), 2**29)),
        Gadget(f"{title}: ranking", rf"{name}\.(selected\d+|unused|key\d+|gap\d*)", bounded_inputs=True),
    ]


QK_NORM = [
    Gadget("QK norm: bytes", r"[qkv]\.\d+\.(low|high)"),
    *norm(r"[qkv]_norm\.\d+"),
    Gadget("QK norm: product with the gain", r"[qk]\.\d+\.scaled"),
]

LATENTS = [
    Gadget("latents: projection", r"(q_latent|kv_latent|shared_key)\.\d+\.y"),
    Gadget("latents: bytes", r"(q|kv)_latent\.\d+\.(low|high)"),
    *norm(r"(q|kv)_latent_norm\.\d+"),
]

ROUTER = [
    Gadget("router: logits", r"router\.\d+\.logit\.[01]"),
    Gadget("router: sigmoid", r"router\.\d+\.(sigmoid|score)"),
    *ranking("members of a group", r"router\.\d+\.member"),
    Gadget("router: best affinities", r"router\.\d+\.affinity\d", bounded_inputs=True, constrained_inputs=True, bound=(0, 2**20)),
    *ranking("groups", r"router\.\d+\.group"),
    *ranking("router", r"router\.\d+"),
    Gadget("router: softmax", r"router\.\d+\.(lambda\.[01]|(sink\.)?(index|beyond|p|before)|mass\.(below|above))"),
    Gadget("router: slot weights", r"router\.\d+\.weight\d+", bounded_inputs=True, constrained_inputs=True, bound=(0, 2**15)),
]

EXPERTS = [
    Gadget("experts: projection", r"slot\d+\.(gate|up)\.\d+\.y"),
    Gadget("experts: scaled gate", r"slot\d+\.inner\.\d+\.scaled", bounded_inputs=True),
    Gadget("experts: clamp", r"slot\d+\.inner\.\d+\.clamped"),
    Gadget("experts: activation", r"slot\d+\.inner\.\d+\.(g|coarse)"),
    Gadget("experts: weighting", r"slot\d+\.inner\.\d+\.(whole|fraction)", bounded_inputs=True),
    Gadget("experts: gated product", r"slot\d+\.inner\.\d+\.[01]", bounded_inputs=True),
]

EMBEDDING = [
    Gadget("hidden token", r"token\.\d+\.(id|hot\.\d+)"),
    Gadget("embedding", r"x\.\d+\.[012]"),
    *norm("next_norm"),
]

LAYER = [
    Gadget("stream shift", r"shifted\.\d+\.[01]"),
    Gadget("gains", r"(q|k|o|down|dense|experts)\.gain\.\d+\.[01]"),
    *LATENTS,
    Gadget("projection", r"[qkv]\.\d+\.y"),
    *QK_NORM,
    Gadget("rotation", r"[qk]\.turn\.\d+"),
    Gadget("soft cap", r"score\.\d+\.\d+\.\d+\.cap\.(point|value|slope|offset)"),
    Gadget(
        "attention weights",
        r"lambda\.\d+\.[01]|(score\.\d+\.\d+|sink)\.\d+\.(index|beyond|p|before)|mass\.\d+\.(below|above)",
        # Nothing is looked up for a masked key.
        padded=r"score\.\d+\.\d+\.\d+\.(index|beyond)",
    ),
    Gadget("fine attention: coarse values", r"v\.\d+\.coarse"),
    Gadget("fine attention: carry", CARRY),
    # The carry's range alone would let the total reach the one residue that has two roundings.
    Gadget("mix", r"mix\.\d+\.[01]", reused=CARRY, bounded_inputs=True),
    *branch("attn"),
    *norm("ffn_norm"),
    Gadget("projection", r"(gate|up)\.\d+\.y"),
    Gadget("activation", r"inner\.\d+\.g"),
    Gadget("activation or gated product", r"inner\.\d+\.[01]", bounded_inputs=True),
    *ROUTER,
    *EXPERTS,
    # With a dense block beside the experts, "ffn_branch" is the sum of these two norms.
    residual_stream("(dense|experts)_branch"),
    *norm("(dense|experts)_post_norm"),
    *branch("ffn"),
    *norm("next_norm"),
]

SELECTED_ROWS = Gadget("selected rows", r"selected\.\d+")
HEAD = [SELECTED_ROWS, Gadget("soft cap on logits", r"gap\.\d+\.cap\.(point|value|slope|offset)"), NEXT_TOKEN]
HEAD_WITH_HIDDEN_TEXT = [
    SELECTED_ROWS,
    Gadget(
        "hidden next token",
        NEXT_TOKEN.columns + r"|text|token\.\d+\.(id|hot\.\d+|block\.\d+|below)",
        # The list of hidden tokens also holds the prompt and padding, which the head does not read.
        padded="text",
    ),
]
