"""Agents of Pydantic AI and DSPy whose output has a type, as their manuals write them and as p2prl's advises."""

import os

os.environ |= {"OTEL_SDK_DISABLED": "true", "LITELLM_LOCAL_MODEL_COST_MAP": "True"}
QUESTION = "Name the capital of Peru."


async def pydantic_agent(model, is_prompted, profile):
    from pydantic import BaseModel
    from pydantic_ai import Agent, PromptedOutput
    from pydantic_ai.models.openai import OpenAIChatModel
    from pydantic_ai.providers.openai import OpenAIProvider

    class City(BaseModel):
        city: str

    chat = OpenAIChatModel(model.name, provider=OpenAIProvider(openai_client=model.client()), profile=profile)
    result = await Agent(chat, output_type=PromptedOutput(City) if is_prompted else City).run(QUESTION)
    return float(result.output.city == "Lima")


def dspy_agent(model, lm, adapter):
    import dspy

    chat = dspy.LM(f"openai/{model.name}", api_base=model.base_url, api_key=model.api_key, **lm)
    with dspy.context(lm=chat, adapter=dspy.ChatAdapter(**adapter)):
        return float(dspy.Predict("question -> answer")(question=QUESTION).answer == "Lima")
