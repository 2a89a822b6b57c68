"""Has `obelysk serve` rank documents for a query, and prints their proved scores, best first.

Usage: python3 reranker.py BASE_URL MODEL MODEL_ID   (README.md explains the arguments)
"""

import json
import os
import sys
import urllib.request

import obelysk

base_url, model, model_id = sys.argv[1:]
api_key = os.environ.get("OPENAI_API_KEY", "none")

documents = ["Oslo is in Norway.", "Lima is the capital of Peru."]
request = json.dumps({"model": model, "query": "capital of Peru", "documents": documents}).encode()
headers = {"Content-Type": "application/json", "Authorization": f"Bearer {api_key}"}
with urllib.request.urlopen(urllib.request.Request(f"{base_url}/rerank", request, headers), timeout=60) as reply:
    response = reply.read()

# Each document has a proof of its own. This raises unless all of them verify.
verified = obelysk.verify_response(
    request, response, model_id, server=base_url, api_key=api_key, weights_checked=True
)
# The choices are in the order of the documents.
scores = [choice.message.scores[0] for choice in verified.choices]
for score, document in sorted(zip(scores, documents, strict=True), reverse=True):
    print(f"{score:.3f} {document}")
