"""Streams a response with OpenAI's client, configured by the variables that `pontoon publish` prints.

Then shows that the client rejects the server without the CA.
"""

import os

from openai import APIConnectionError, OpenAI  # type: ignore[import-not-found]


def ask() -> str:
    client = OpenAI(max_retries=0)
    (model,) = client.models.list()
    parts = client.chat.completions.create(model=model.id, messages=[{"role": "user", "content": "Hi"}], stream=True)
    return "".join(part.choices[0].delta.content or "" for part in parts)


print("streamed:", ask())
del os.environ["SSL_CERT_FILE"]
try:
    ask()
except APIConnectionError as error:
    print("unverified:", type(error).__name__)
