"""The agents under test: the settings that point each at a base URL and keep it from calling home, and its command."""

import json
import os
import subprocess
import sys
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from pathlib import Path

from model import TASK, Tool

HERE = Path(__file__).resolve().parent
KEY = "none"
"""Clients insist on a key, and the proxy accepts any."""


@dataclass(frozen=True)
class Endpoint:
    """What an agent talks to."""

    url: str
    """The base URL, which ends in /v1."""
    model: str


@dataclass(frozen=True)
class Launch:
    """How to start an agent."""

    command: list[str]
    variables: dict[str, str] = field(default_factory=dict)
    files: dict[str, str] = field(default_factory=dict)
    """The settings files, by their paths in the home folder."""


def opencode(endpoint: Endpoint) -> Launch:
    """opencode, with Chat Completions."""
    provider = {
        "npm": "@ai-sdk/openai-compatible",
        "options": {"baseURL": endpoint.url, "apiKey": KEY},
        "models": {endpoint.model: {"limit": {"context": 16384, "output": 1024}}},
    }
    settings = {
        "provider": {"obelysk": provider},
        "enabled_providers": ["obelysk"],
        "model": f"obelysk/{endpoint.model}",
        "autoupdate": False,
        "share": "disabled",
    }
    switches = ("AUTOUPDATE", "MODELS_FETCH", "DEFAULT_PLUGINS", "LSP_DOWNLOAD")
    return Launch(
        ["opencode", "run", "--pure", TASK],
        {f"OPENCODE_DISABLE_{switch}": "1" for switch in switches} | {"npm_config_offline": "true"},
        {".config/opencode/opencode.json": json.dumps(settings)},
    )


def codex(endpoint: Endpoint) -> Launch:
    """Codex, with the Responses API. Its own sandbox is off, since it may not work inside another namespace."""
    settings = f"""\
model = "{endpoint.model}"
model_provider = "obelysk"
model_context_window = 16384
check_for_update_on_startup = false

[model_providers.obelysk]
name = "Obelysk"
base_url = "{endpoint.url}"

[analytics]
enabled = false

[feedback]
enabled = false

[features]
plugins = false
"""
    return Launch(
        ["codex", "exec", "--skip-git-repo-check", "--sandbox", "danger-full-access", TASK],
        files={".codex/config.toml": settings},
    )


def anthropic(endpoint: Endpoint) -> Launch:
    """A loop around Anthropic's SDK, with the Messages API."""
    return Launch(
        [sys.executable, str(HERE / "anthropic_agent.py"), endpoint.model, TASK],
        {"ANTHROPIC_BASE_URL": endpoint.url.removesuffix("/v1"), "ANTHROPIC_API_KEY": KEY},
    )


def long_anthropic(endpoint: Endpoint) -> Launch:
    """The same with a system prompt of 30,000 tokens, which only fine attention takes."""
    launch = anthropic(endpoint)
    return replace(launch, command=[*launch.command, "30000"])


def pi(endpoint: Endpoint) -> Launch:
    """pi, with Chat Completions."""
    models = [{"id": endpoint.model, "contextWindow": 16384, "maxTokens": 256}]
    provider = {"baseUrl": endpoint.url, "api": "openai-completions", "apiKey": KEY, "models": models}
    # By default pi keeps 16,384 tokens free, so it would summarise the conversation after every task.
    settings = {"compaction": {"reserveTokens": 1024}}
    return Launch(
        ["pi", "--offline", "--provider", "obelysk", "--model", endpoint.model, "--print", TASK],
        {"PI_TELEMETRY": "0"},
        {
            ".pi/agent/models.json": json.dumps({"providers": {"obelysk": provider}}),
            ".pi/agent/settings.json": json.dumps(settings),
        },
    )


def small_pi(endpoint: Endpoint) -> Launch:
    """pi, cut down by its own options to a prompt of about 400 tokens, which a CPU can prove for a published model."""
    launch = pi(endpoint)
    system = "You read files with the tool `read`, one call at a time. Never guess what a file says. /no_think"
    return replace(launch, command=[*launch.command, "--tools", "read", "--system-prompt", system])


def qwen(endpoint: Endpoint) -> Launch:
    """Qwen Code, with Chat Completions."""
    settings = {
        "general": {"enableAutoUpdate": False},
        "privacy": {"usageStatisticsEnabled": False},
        "telemetry": {"enabled": False},
        # With the server's true limit of 16,384 tokens, it finds no room for an answer and asks for a single token.
        "model": {"generationConfig": {"contextWindowSize": 65536}},
        "memory": {"enableManagedAutoMemory": False},
        "security": {"auth": {"selectedType": "openai"}},
    }
    return Launch(
        ["qwen", "--yolo", TASK],
        {"OPENAI_BASE_URL": endpoint.url, "OPENAI_API_KEY": KEY, "OPENAI_MODEL": endpoint.model},
        {".qwen/settings.json": json.dumps(settings)},
    )


def vercel(endpoint: Endpoint) -> Launch:
    """Vercel's AI SDK, with the Responses API. It sends earlier answers as references."""
    return Launch(
        ["vercel_agent.mjs", endpoint.model, TASK],
        {"OPENAI_BASE_URL": endpoint.url, "OPENAI_API_KEY": KEY},
    )


@dataclass(frozen=True)
class Agent:
    """An agent, and the tool with which it reads a file."""

    launch: Callable[[Endpoint], Launch]
    tool: Tool
    needs_fine_attention: bool = False


BASH = Tool(("bash",), "command")
READ = Tool(("read",), "path", is_shell=False)
AGENTS = {
    "opencode": Agent(opencode, BASH),
    "codex": Agent(codex, Tool(("exec", "_command"), "cmd")),
    "anthropic": Agent(anthropic, BASH),
    "long-anthropic": Agent(long_anthropic, BASH, needs_fine_attention=True),
    "pi": Agent(pi, BASH),
    "small-pi": Agent(small_pi, READ),
    "qwen": Agent(qwen, Tool(("run", "_shell", "_command"), "command")),
    "vercel": Agent(vercel, BASH),
}


def run(launch: Launch, packages: Path, folder: Path, timeout_s: int) -> subprocess.CompletedProcess[str]:
    """Runs an agent from npm's folder `packages` in `folder/work`, with a new home folder and none of our variables but PATH."""
    home, work, temporary = folder / "home", folder / "work", folder / "tmp"
    for path in (home, work, temporary):
        path.mkdir(parents=True, exist_ok=True)
    for file, text in launch.files.items():
        (home / file).parent.mkdir(parents=True, exist_ok=True)
        (home / file).write_text(text)
    path_list = f"{packages}:{packages}/node_modules/.bin:{os.environ['PATH']}"
    variables = {"HOME": str(home), "TMPDIR": str(temporary), "PATH": path_list, "NO_COLOR": "1"} | launch.variables
    # Unlike Python's timeout, this one also ends the agent's children.
    command = ["timeout", "--kill-after", "10", str(timeout_s), *launch.command]
    return subprocess.run(
        command, cwd=work, env=variables, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
    )
