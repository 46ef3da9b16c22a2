"""Agents that do what the model's turn names, and reward a number with itself."""

import asyncio
import json
import random
import subprocess
import sys
import threading
import time
import uuid

import openai

timed_out = asyncio.Event()


def user(text):
    return {"role": "user", "content": text}


def spin():
    while True:
        time.sleep(0.01)


async def leave():
    sys.exit()


async def obey(model, options=None):
    client = model.client()
    messages = [user(f"Go {uuid.uuid4() if options == 'vary' else random.random()}.")]
    extra = options if isinstance(options, dict) else {}

    async def ask(*more, client=client):
        response = await client.chat.completions.create(model=model.name, messages=[*messages, *more], extra_body=extra)
        messages.extend(more)
        return response

    response = await ask()
    while not (turn := response.choices[0].message).content.lstrip("-").isdecimal():
        reply = "On."
        match turn.content:
            case "crash":
                raise ValueError("no move")
            case "exit":
                await asyncio.create_task(leave())
            case "wait":
                await asyncio.shield(asyncio.sleep(3600))
            case "block":
                spin()
            case "thread":
                await asyncio.to_thread(spin)
            case "stuck":
                await asyncio.to_thread(time.sleep, 3600)
            case "program":
                await asyncio.to_thread(subprocess.run, ["sleep", "3600"])
            case "sandbox":
                await asyncio.to_thread(subprocess.Popen, ["sleep", "3600"])
            case "outage":
                await openai.AsyncOpenAI(base_url=extra["judge"], api_key="none", max_retries=0).models.list()
            case "edit":
                messages[0] = user("Stop.")
            case "reword":
                turn.content = "other words"
            case "fork":
                await asyncio.gather(ask(turn, user("Left.")), ask(turn, user("Right.")))
            case "responses":
                await client.responses.create(model=model.name, input="Go.")
            case "text":
                return "good"
            case "nothing":
                return None
            case "repeat":
                reply = (await ask()).choices[0].message.content
            case "insist":
                while True:
                    await ask()
            case "impatient":
                hasty = openai.AsyncOpenAI(base_url=model.base_url, api_key=model.api_key, timeout=0.05, max_retries=0)
                try:
                    await ask(turn, user(reply), client=hasty)
                except openai.APITimeoutError:
                    timed_out.set()
            case "own timeout":
                try:
                    await asyncio.wait_for(ask(turn, user(reply)), 0.5)
                finally:
                    timed_out.set()
            case "after a timeout":
                await timed_out.wait()
            case "address":
                reply = json.dumps([model.base_url, model.api_key])
            case "census":
                reply = f"{len(asyncio.all_tasks())} tasks, {threading.active_count()} threads"
        try:
            response = await ask(turn, user(reply))
        except openai.BadRequestError as error:
            if turn.content == "text at the limit":
                return "good"
            if turn.content != "careful" or error.code != "context_length_exceeded":
                raise
            return response.usage.completion_tokens
    return int(turn.content)


def length(completions):
    return [len(messages[-1]["content"]) for messages in completions]
