"""Buys one answer from `obelysk serve`, and prints it only if its proof verifies.

Usage: python3 buyer.py BASE_URL MODEL MODEL_ID   (README.md explains the arguments)
"""

import os
import sys

import obelysk
import openai

base_url, model, model_id = sys.argv[1:]
client = openai.OpenAI(base_url=base_url, api_key=os.environ.get("OPENAI_API_KEY", "none"))

question = "Which planet is known as the red planet?"
request = {"model": model, "messages": [{"role": "user", "content": question}], "max_tokens": 10}
response = client.chat.completions.create(**request)

try:
    # This waits for the proof, and checks it and the model's files against the id.
    verified = obelysk.verify_response(request, response, model_id, server=client, weights_checked=True)
except obelysk.Rejected as reason:
    sys.exit(f"rejected: {reason}")
print(verified.choices[0].message.content)
print(f"accepted at {verified.security_bits:.0f} bits")
