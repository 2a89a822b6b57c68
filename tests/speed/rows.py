"""Names everything that can be measured."""

from dataclasses import dataclass, replace

from agent_steps import Agent
from chats import Chat
from proofs import Answer, Layers, RunningNodes, Sample, Step

Work = Answer | Layers | RunningNodes | Sample | Step | Chat | Agent

SMALL = "smollm2"
LARGE = "smollm3"
FIVE_TURNS = Chat(SMALL, system_tokens=29, turn_tokens=45, answer_tokens=[30] * 4 + [27])
TEN_TURNS = Chat(SMALL, system_tokens=2000, turn_tokens=150, answer_tokens=[16, 16] + [100] * 8)
# A long text must also be provable on a small machine.
SMALL_MEMORY_BYTES = 8 * 10**9

TOY_MODEL = "pocket"
TOY_SHAPE = "128,4,2,32,320"
# A rehearsal divides all lengths by this.
TOY_DIVISOR = 32


@dataclass(frozen=True)
class Row:
    title: str
    work: Work
    is_quick: bool = False
    """Whether it takes less than a core-minute. These rows are the default, and are in the chart."""
    baseline: str | None = None
    """The row that it is compared with."""
    needs_this_release: bool = False
    """Whether only the first program runs it, because earlier releases may be unable to."""


ROWS = {
    "first": Row("SmolLM2-135M, 64 tokens, first proof", Answer(SMALL, 64, is_first=True), is_quick=True),
    "64": Row("SmolLM2-135M, 64 tokens", Answer(SMALL, 64), is_quick=True),
    "66": Row("SmolLM2-135M, 66 tokens", Answer(SMALL, 66), is_quick=True),
    "256": Row("SmolLM2-135M, 256 tokens", Answer(SMALL, 256), is_quick=True),
    "1024": Row("four of its layers, 1,024 tokens", Layers(SMALL, 4, 1024), is_quick=True),
    "4096": Row("one of its layers, 4,096 tokens", Layers(SMALL, 1, 4096)),
    "8192": Row("one of its layers, 8,192 tokens", Layers(SMALL, 1, 8192)),
    "8192-layer-chain": Row(
        "that layer in a continued proof, within 8 GB",
        Layers(SMALL, 1, 8192, 0, SMALL_MEMORY_BYTES),
        baseline="8192",
        needs_this_release=True,
    ),
    "8192-layer-step": Row(
        "only its last 256 tokens in that layer", Layers(SMALL, 1, 8192, 7936), baseline="8192", needs_this_release=True
    ),
    "3500": Row("SmolLM2-135M, 3,500 tokens", Answer(SMALL, 3500, generated_tokens=1)),
    "8192-whole": Row("SmolLM2-135M, 8,192 tokens", Answer(SMALL, 8192, generated_tokens=1)),
    "8192-chain": Row(
        "the same in a continued proof, within 8 GB",
        Step(SMALL, 8192, 8192, SMALL_MEMORY_BYTES),
        baseline="8192-whole",
        needs_this_release=True,
    ),
    "8192-step": Row("only its last 256 tokens", Step(SMALL, 8192, 256), baseline="8192-whole", needs_this_release=True),
    "3b-64": Row("SmolLM3-3B, 64 tokens, first proof", Answer(LARGE, 64, is_first=True)),
    "3b-271": Row("SmolLM3-3B, 271 tokens, first proof", Answer(LARGE, 271, is_first=True)),
    "8b-layer": Row("one layer of Llama 3 8B, 256 tokens", Layers("llama3-8b", 1, 256), is_quick=True),
    "8b-12288": Row("one layer of Llama 3 8B, 12,288 tokens", Layers("llama3-8b", 1, 12288)),
    "8b-step": Row(
        "only the last 256 of those tokens", Layers("llama3-8b", 1, 12288, 12032), baseline="8b-12288", needs_this_release=True
    ),
    "8b-fine-step": Row(
        "the last 256 of 30,000 tokens, with fine attention",
        Layers("llama3-8b", 1, 30000, 29744, has_fine_attention=True),
        needs_this_release=True,
    ),
    "8b-16-layers": Row("16 layers of Llama 3 8B, 1,024 tokens", Layers("llama3-8b", 16, 1024)),
    "nodes": Row("SmolLM2-135M, 64 tokens, two new nodes", Answer(SMALL, 64, nodes=2), baseline="64"),
    "running-nodes": Row("SmolLM2-135M, 64 tokens, two running nodes", RunningNodes(SMALL, 64, nodes=2), needs_this_release=True),
    # One proof of all that follows the first prompt of the five turns, on a node as in `serve`.
    "254": Row("SmolLM2-135M, 254 tokens, 211 of them generated", Answer(SMALL, 254, generated_tokens=211, nodes=1)),
    "five-turns": Row("five turns, 254 tokens", FIVE_TURNS, baseline="254"),
    "ten-turns": Row("ten turns, 3,500 tokens", TEN_TURNS, baseline="3500", needs_this_release=True),
    "ten-steps": Row("ten turns, each verified before the next", replace(TEN_TURNS, verify_each=True), baseline="3500"),
    "ten-turns-cluster": Row(
        "ten turns on two nodes, one of them killed", replace(TEN_TURNS, nodes=2), baseline="3500", needs_this_release=True
    ),
    "agent-cluster": Row(
        "five steps with a schema, on a cluster that fails", Agent(SMALL, has_tools=False, nodes=2), needs_this_release=True
    ),
    "agent-3b": Row("five steps of SmolLM3-3B with reasoning and tools", Agent(LARGE, has_tools=True), needs_this_release=True),
    "sample": Row("the proof of `model validate --measure`", Sample(), needs_this_release=True),
}


def model_of(work: Work) -> str | None:
    """Returns the registered model that this work needs."""
    return None if isinstance(work, Layers | Sample) else work.model


def as_toy(work: Work) -> Work:
    """Returns the same steps with short texts, and with a tiny model unless they need a schema."""
    match work:
        case Answer() | RunningNodes():
            return replace(work, model=TOY_MODEL, tokens=work.tokens // TOY_DIVISOR)
        case Step():
            return replace(work, model=TOY_MODEL, tokens=work.tokens // TOY_DIVISOR, new_tokens=work.new_tokens // TOY_DIVISOR)
        case Layers():
            inherited_tokens = work.inherited_tokens and work.inherited_tokens // TOY_DIVISOR
            tokens = work.tokens // TOY_DIVISOR
            return replace(work, shape=TOY_SHAPE, layers=min(work.layers, 2), tokens=tokens, inherited_tokens=inherited_tokens)
        case Agent():
            # No toy model reasons and calls tools here.
            return Agent(SMALL, has_tools=False, nodes=work.nodes)
        case Chat():
            answer_tokens = [1 + tokens // TOY_DIVISOR for tokens in work.answer_tokens[:4]]
            return replace(
                work,
                model=TOY_MODEL,
                system_tokens=work.system_tokens // TOY_DIVISOR,
                turn_tokens=work.turn_tokens // TOY_DIVISOR,
                answer_tokens=answer_tokens,
            )
        case Sample():
            return work
