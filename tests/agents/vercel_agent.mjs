#!/usr/bin/env node
// An agent with one tool, written with Vercel's AI SDK. It knows nothing about proofs.
// Usage: vercel_agent.mjs MODEL TASK   (with OPENAI_BASE_URL and OPENAI_API_KEY)
import { execSync } from "node:child_process";
import { openai } from "@ai-sdk/openai";
import { generateText, stepCountIs, tool } from "ai";
import { z } from "zod";

const bash = tool({
  description: "Runs a shell command, and returns its output.",
  inputSchema: z.object({ command: z.string() }),
  execute: ({ command }) => execSync(command, { encoding: "utf8", timeout: 60_000 }),
});

const [model, prompt] = process.argv.slice(2);
const { text } = await generateText({
  model: openai.responses(model),
  system: "You are a careful assistant.",
  prompt,
  tools: { bash },
  stopWhen: stepCountIs(8),
});
console.log(text);
