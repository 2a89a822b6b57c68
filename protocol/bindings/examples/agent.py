"""Runs an agent that calls a tool only after a proof has shown that the model asked for it.

Usage: python3 agent.py BASE_URL MODEL MODEL_ID   (README.md explains the arguments)
"""

import json
import os
import sys

import obelysk
import openai

MAX_STEPS = 5
CITY = {"type": "object", "properties": {"city": {"type": "string"}}, "required": ["city"]}
TOOLS = [{"type": "function", "function": {"name": "weather", "description": "Gives the forecast.", "parameters": CITY}}]


def weather(city: str) -> str:
    """Returns the forecast for a city."""
    return f"It will rain in {city}."


base_url, model, model_id = sys.argv[1:]
# The recorder sees every request and response of this client, so it also works below an agent framework.
recorder = obelysk.Recorder(model_id, weights_checked=True)
http_client = recorder.attach(openai.DefaultHttpxClient())
client = openai.OpenAI(base_url=base_url, api_key=os.environ.get("OPENAI_API_KEY", "none"), http_client=http_client)

messages = [{"role": "user", "content": "Do I need an umbrella in Oslo?"}]
for _ in range(MAX_STEPS):
    response = client.chat.completions.create(model=model, messages=messages, tools=TOOLS, max_tokens=256)
    messages.append(response.choices[0].message)
    # This raises unless the new step is proved. Act on the verified message, not on the response.
    message = recorder.verify()[-1].choices[0].message
    if not message.tool_calls:
        print(message.content)
        break
    for call in message.tool_calls:
        print(f"verified call: {call.name}({call.arguments})")
        messages.append({"role": "tool", "tool_call_id": call.id, "content": weather(**json.loads(call.arguments))})
else:
    sys.exit(f"no answer after {MAX_STEPS} steps")
