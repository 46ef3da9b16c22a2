"""One game as an environment, and as an agent of each client. The model adds to a counter, and is then asked once more."""

import json
import os

os.environ |= {"OPENAI_AGENTS_DISABLE_TRACING": "1", "LANGSMITH_TRACING": "false", "OTEL_SDK_DISABLED": "true"}
ABOUT = "Add to the counter."
STEP = {"type": "object", "properties": {"step": {"type": "integer", "description": "How much."}}, "required": ["step"]}
QUESTIONS = ("Go.", "Sure?")


class Counter:
    def reset(self, start):
        self.total = start
        self.questions = list(QUESTIONS[1:])

    def add(self, step: int):
        """Add to the counter.

        Args:
            step: How much.
        """
        self.total += step
        return f"added {step} é"

    def get_user_reply(self, text):
        return self.questions.pop() if self.questions else None

    def get_reward(self):
        return self.total


def counter_at(start):
    counter = Counter()
    counter.reset(start)
    return counter


def by_hand(complete, start):
    counter = counter_at(start)
    tools = [{"type": "function", "function": {"name": "add", "description": ABOUT, "parameters": STEP}}]
    messages = []
    for question in QUESTIONS:
        messages.append({"role": "user", "content": question})
        while isinstance(messages[-1], dict):
            messages.append(complete(model="any", messages=messages, tools=tools).choices[0].message)
            for call in messages[-1].tool_calls or ():
                result = counter.add(**json.loads(call.function.arguments))
                messages.append({"role": "tool", "tool_call_id": call.id, "content": result})
    return counter.total


def plain(model, start):
    return by_hand(model.client().chat.completions.create, start)


def streaming_by_url(model, start):
    from openai import OpenAI
    from openai.lib.streaming.chat import ChatCompletionStreamState

    client = OpenAI(base_url=model.base_url, api_key=model.api_key)

    def complete(**options):
        state = ChatCompletionStreamState()
        for chunk in client.chat.completions.create(stream=True, **options):
            state.handle_chunk(chunk)
        return state.get_final_completion()

    return by_hand(complete, start)


async def openai_agents(model, start):
    from agents import Agent, FunctionTool, OpenAIChatCompletionsModel, Runner

    async def add(context, arguments):
        return counter.add(**json.loads(arguments))

    counter = counter_at(start)
    tool = FunctionTool("add", ABOUT, STEP, add, strict_json_schema=False)
    agent = Agent("counter", model=OpenAIChatCompletionsModel(model.name, model.client()), tools=[tool])
    items = []
    for question in QUESTIONS:
        items = (await Runner.run(agent, [*items, {"role": "user", "content": question}])).to_input_list()
    return counter.total


async def pydantic_agent(model, start):
    from pydantic_ai import Agent, Tool
    from pydantic_ai.models.openai import OpenAIChatModel
    from pydantic_ai.providers.openai import OpenAIProvider

    counter = counter_at(start)
    provider = OpenAIProvider(openai_client=model.client())
    chat = OpenAIChatModel(model.name, provider=provider, profile={"json_schema_transformer": None})  # the schema stays
    agent = Agent(chat, tools=[Tool.from_schema(counter.add, "add", ABOUT, STEP)])
    history = []
    for question in QUESTIONS:
        history = (await agent.run(question, message_history=history)).all_messages()
    return counter.total


async def langgraph_by_url(model, start):
    from langchain_core.tools import StructuredTool
    from langchain_openai import ChatOpenAI
    from langgraph.prebuilt import create_react_agent

    counter = counter_at(start)
    chat = ChatOpenAI(base_url=model.base_url, api_key=model.api_key, model=model.name, streaming=True)
    graph = create_react_agent(
        chat, [StructuredTool(name="add", description=ABOUT, args_schema=STEP, func=counter.add)]
    )
    messages = []
    for question in QUESTIONS:
        messages = (await graph.ainvoke({"messages": [*messages, ("user", question)]}))["messages"]
    return counter.total
