"""Runs the programs in protocol/bindings/examples. Both languages must print the same.

Usage: examples_suite.py BASE_URL PLANNER_ID RERANKER_ID FOLDER   (FOLDER has node_modules and copies of the programs)
"""

import json
import subprocess
import sys
import unittest

BASE, PLANNER_ID, RERANKER_ID, FOLDER = sys.argv[1:]


def run(example: str, model: str, model_id: str) -> list[subprocess.CompletedProcess[str]]:
    """Runs an example in Python and in Node."""
    programs = ([sys.executable, f"{FOLDER}/{example}.py"], ["node", f"{FOLDER}/{example}.mjs"])
    commands = [[*program, BASE, model, model_id] for program in programs]
    return [subprocess.run(command, capture_output=True, text=True, check=False) for command in commands]


class Examples(unittest.TestCase):
    """They run unchanged, against the toy models `planner` and `reranker`."""

    def printed_lines(self, example: str, model: str, model_id: str) -> list[str]:
        """Returns what both programs print."""
        python, node = run(example, model, model_id)
        self.assertEqual([python.returncode, node.returncode], [0, 0], python.stderr + node.stderr)
        self.assertEqual(python.stdout, node.stdout)
        return python.stdout.splitlines()

    def test_the_buyer(self) -> None:
        """It prints nothing of an answer from another model than it requires."""
        answer, verdict = self.printed_lines("buyer", "planner", PLANNER_ID)
        self.assertEqual(answer, "Ok.")
        self.assertRegex(verdict, r"^accepted at 1\d\d bits$")
        for result in run("buyer", "planner", RERANKER_ID):
            self.assertEqual((result.returncode, result.stdout), (1, ""))
            self.assertRegex(result.stderr, "^rejected: ")

    def test_the_agent(self) -> None:
        """It calls its tool once, and then reports."""
        call, report = self.printed_lines("agent", "planner", PLANNER_ID)
        self.assertRegex(call, r'^verified call: weather\(\{"city": ?"Oslo"\}\)$')
        self.assertIs(json.loads(report)["umbrella"], True)

    def test_the_reranker(self) -> None:
        """It prints both documents, best first."""
        best, worst = (float(line.split()[0]) for line in self.printed_lines("reranker", "reranker", RERANKER_ID))
        self.assertGreater(best, worst)


if __name__ == "__main__":
    unittest.main(argv=sys.argv[:1])
