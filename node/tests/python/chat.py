"""An LLM server as people write them: OpenAI's API with FastAPI. It keeps nothing between calls, and knows nothing of Pontoon.

What it answers is what it was told, the number of calls that it has had, and how many of them at once at most.
"""

import asyncio
import json

from fastapi import FastAPI
from fastapi.responses import StreamingResponse
from pydantic import BaseModel

app = FastAPI()
calls = {"now": 0, "all": 0, "most": 0}


class Chat(BaseModel):
    model: str
    messages: list[dict]
    stream: bool = False


async def answer(chat):
    """The answer in parts, each after a while, as a model makes it."""
    calls["now"] += 1
    calls["all"] += 1
    calls["most"] = max(calls["most"], calls["now"])
    try:
        text = json.dumps({"told": chat.messages[-1]["content"], "all": calls["all"], "most": calls["most"]})
        for at in range(0, len(text), 10):
            await asyncio.sleep(0.02)
            yield text[at : at + 10]
    finally:
        calls["now"] -= 1


def completion(kind, chat, **choice):
    choice = {"index": 0, "finish_reason": None, **choice}
    return {"id": "chat", "object": kind, "created": 0, "model": chat.model, "choices": [choice]}


async def events(chat):
    async for part in answer(chat):
        yield f"data: {json.dumps(completion('chat.completion.chunk', chat, delta={'content': part}))}\n\n"
    yield "data: [DONE]\n\n"


@app.get("/v1/models")
async def models():
    return {"object": "list", "data": [{"id": "org/parrot", "object": "model", "created": 0, "owned_by": "org"}]}


@app.post("/v1/chat/completions")
async def complete(chat: Chat):
    if chat.stream:
        return StreamingResponse(events(chat), media_type="text/event-stream")
    text = "".join([part async for part in answer(chat)])
    message = {"role": "assistant", "content": text}
    return completion("chat.completion", chat, message=message, finish_reason="stop")
