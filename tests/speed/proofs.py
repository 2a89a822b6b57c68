"""Measures single proofs: of published models with `prove`, and of random layers with `bench`."""

from dataclasses import dataclass

from program import Program
from results import Cost, Estimate

# Both the published models and the toy have these ids.
TOKEN_IDS = range(1001, 2001)


def prompt_ids(tokens: int, differ_from: int | None = None) -> str:
    """Returns the start of one endless text, or a text that shares only its first `differ_from` ids with it."""
    shared = tokens if differ_from is None else differ_from
    indices = (position + (position >= shared) for position in range(tokens))
    return ",".join(str(TOKEN_IDS[index % len(TOKEN_IDS)]) for index in indices)


@dataclass(frozen=True)
class Answer:
    """The proof of one generated answer."""

    model: str
    tokens: int
    """The prompt and the answer together."""
    generated_tokens: int = 25
    nodes: int = 0
    is_first: bool = False
    """Whether it is the model's first proof, which has no cached codewords."""

    def measure(self, program: Program) -> Cost:
        if self.is_first:
            program.forget_codewords(self.model)
        else:
            program.warm_up(self.model)
        generated_tokens = min(self.generated_tokens, self.tokens - 1)
        prompt_tokens = self.tokens - generated_tokens
        # The estimate is for one process, and depends on the caches that the proof will find.
        estimate = None if self.nodes else program.estimate(self.model, prompt_tokens, self.tokens)
        options = f"--max-tokens {generated_tokens} --ignore-eos --nodes {self.nodes} --out p.obk"
        finished = program.run(f"prove --model {self.model} {options} --ids {prompt_ids(prompt_tokens)}")
        proof = finished.output
        return Cost(
            core_seconds=proof["core_seconds"],
            seconds=proof["seconds"],
            total_core_seconds=finished.core_seconds,
            peak_memory_bytes=proof["peak_memory_bytes"],
            proof_bytes=proof["proof_bytes"],
            verify_seconds=program.run(f"verify p.obk --model {self.model}").output["seconds"],
            estimate=estimate,
        )


@dataclass(frozen=True)
class Step:
    """The continued proof of a text's last tokens, of which one is generated."""

    model: str
    tokens: int
    new_tokens: int
    """The tokens that are not inherited. If these are all, the proof has no parent."""
    memory_bytes: int | None = None

    def measure(self, program: Program) -> Cost:
        program.warm_up(self.model)
        inherited = self.tokens - self.new_tokens
        # Any prefix can be inherited, so the checkpoint of the whole text is the parent, and is made only once.
        parent = f"{self.model}-{self.tokens}.obc"
        if inherited and not (program.home / parent).exists():
            Step(self.model, self.tokens, self.tokens).measure(program)
        start = f"--continue {parent}" if inherited else "--continuable"
        ids = prompt_ids(self.tokens - 1, differ_from=inherited or None)
        line = f"prove --model {self.model} --max-tokens 1 --ignore-eos {start} --out p.obk --ids {ids}"
        finished = program.with_memory(self.memory_bytes).run(line)
        proof = finished.output
        # A server retains the parent's keys and values, so computing them again counts only in the total.
        restoring = [phase for phase in proof["phases"] if phase["name"] == "restore"]
        checkpoint = f"--checkpoint {parent}" if inherited else f"--save-checkpoint {parent}"
        return Cost(
            core_seconds=proof["core_seconds"] - sum(phase["core_seconds"] for phase in restoring),
            seconds=proof["seconds"] - sum(phase["seconds"] for phase in restoring),
            total_core_seconds=finished.core_seconds,
            peak_memory_bytes=proof["peak_memory_bytes"],
            proof_bytes=proof["proof_bytes"],
            verify_seconds=program.run(f"verify p.obk --model {self.model} {checkpoint}").output["seconds"],
            details={"inherited tokens": proof["inherited_tokens"], "links": proof["links"]},
        )


@dataclass(frozen=True)
class Layers:
    """The proof of layers with random weights."""

    shape: str
    layers: int
    tokens: int
    inherited_tokens: int | None = None
    """With a number, even 0, it is a continued proof. A forward pass gives its parent's keys and values."""
    memory_bytes: int | None = None
    has_fine_attention: bool = False

    def measure(self, program: Program) -> Cost:
        line = f"bench layer --weights int16 --shape {self.shape} --layers {self.layers} --tokens {self.tokens}"
        if self.inherited_tokens is not None:
            line += f" --inherited-tokens {self.inherited_tokens}"
        if self.has_fine_attention:
            line += " --attention fine"
        row = program.with_memory(self.memory_bytes).run(line).output["models"][0]["rows"][0]
        estimate = row.get("estimate")
        return Cost(
            core_seconds=row["core_seconds"],
            seconds=row["seconds"],
            total_core_seconds=row["core_seconds"] + row["generation_core_seconds"],
            peak_memory_bytes=row["peak_memory_bytes"],
            proof_bytes=row["proof_bytes"],
            verify_seconds=row["verify_seconds"],
            estimate=estimate and Estimate(estimate["core_seconds"], estimate["operations"]),
        )


@dataclass(frozen=True)
class RunningNodes:
    """A further proof on local nodes that have their weights, in turns with one process."""

    model: str
    tokens: int
    nodes: int

    def measure(self, program: Program) -> Cost:
        program.warm_up(self.model)
        finished = program.run_benchmark(f"cluster --model {self.model} --tokens {self.tokens} --nodes {self.nodes} --runs 1")
        row = finished.output["rows"][0]
        core_seconds = row["cluster"]["core_seconds"]
        details = {"CPU time over one process": core_seconds / row["alone"]["core_seconds"]}
        return Cost(core_seconds, row["cluster"]["seconds"], core_seconds, finished.peak_memory_bytes, details=details)


@dataclass(frozen=True)
class Sample:
    """The small proof by which `model validate --measure` compares machines."""

    def measure(self, program: Program) -> Cost:
        core_seconds = program.validate("--preset gpt2 --tokens 1 --measure")["timing"]["sample_core_seconds"]
        return Cost(core_seconds, seconds=0, total_core_seconds=core_seconds, peak_memory_bytes=0)
