"""Tests the logits processor in deploy/vllm against noise.json, whose values the endpoint's tests compare with the real noise.

vLLM is replaced by the few names that the processor imports. Without PyTorch, NumPy stands in for it.
"""

import importlib
import importlib.util
import json
import sys
import unittest
from pathlib import Path
from types import SimpleNamespace
from typing import Any

HERE = Path(__file__).parent
CASES = json.loads((HERE / "noise.json").read_text())
# Not a multiple of four, so that the last group of tokens is cut.
VOCAB = 49_153
SLOTS = 8

torch = sys.modules["torch"] = importlib.import_module("torch" if importlib.util.find_spec("torch") else "numpy")
names = dict.fromkeys(["VllmConfig", "SamplingParams", "LogitsContext", "LogitsProcessor", "LogitsProcRequestState"], object)
for module in ("vllm.config", "vllm.sampling_params", "vllm.v1.worker.gpu.sample.logits_processor"):
    sys.modules[module] = SimpleNamespace(**names)  # type: ignore[assignment]
sys.path.insert(0, str(HERE.parent.parent / "deploy" / "vllm"))
ObelyskNoise = importlib.import_module("obelysk_noise").ObelyskNoise


def request(argument: object) -> SimpleNamespace:
    return SimpleNamespace(extra_args=None if argument is None else {"obelysk_noise": argument})


def noise_of(processor: Any, slots: list[int], positions: list[int]) -> Any:
    """Returns what the processor adds to a batch with one row for each slot and position."""
    context = SimpleNamespace(
        idx_mapping_np=sorted(set(slots)),
        expanded_idx_mapping=torch.asarray(slots, dtype=torch.int32),
        pos=torch.asarray(positions, dtype=torch.int64),
    )
    return processor.apply(torch.ones((len(slots), VOCAB), dtype=torch.float32), context) - 1


class NoiseTest(unittest.TestCase):
    def setUp(self) -> None:
        self.processor = ObelyskNoise(None, SimpleNamespace(max_num_reqs=SLOTS, device="cpu"))

    def test_each_row_of_a_batch_gets_the_noise_of_its_request_and_position(self) -> None:
        slots = [SLOTS - 1 - index for index in range(len(CASES))]
        for slot, case in zip(slots, CASES, strict=True):
            self.assertTrue(self.processor.add_request(slot, request(case["argument"])))
        self.assertFalse(self.processor.add_request(0, request(None)))
        noise = noise_of(self.processor, [*slots, 0], [*(case["position"] for case in CASES), 3])
        for row, case in enumerate(CASES):
            for token, expected in case["noise"].items():
                self.assertAlmostEqual(float(noise[row, int(token)]), expected, delta=1e-5)
        self.assertFalse(noise[-1].any())

    def test_a_slot_forgets_its_previous_request(self) -> None:
        for slot in (0, 1):
            self.processor.add_request(slot, request(CASES[0]["argument"]))
        self.processor.add_request(0, request(None))
        noise = noise_of(self.processor, [0, 1], [5, 5])
        self.assertEqual([bool(row.any()) for row in noise], [False, True])

    def test_a_malformed_argument_is_refused_with_the_words_that_the_server_looks_for(self) -> None:
        ObelyskNoise.validate_params(request(None))
        for argument in ("", 7, "2,20,1,0,0,0,0", "1,20,1,0,0,0", "1,99,1,0,0,0,0", "1,20,1,-1,0,0,0", "1,20,x,0,0,0,0"):
            with self.assertRaisesRegex(ValueError, "`obelysk_noise` is not Obelysk's noise in format 1"):
                ObelyskNoise.validate_params(request(argument))


if __name__ == "__main__":
    print(f"with {torch.__name__} {torch.__version__}")
    unittest.main()
