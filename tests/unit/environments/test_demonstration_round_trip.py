"""Generated chats keep their replies through every layout and real chat templates, and ordinary ones get TRL's tokens."""

import json
import random
from pathlib import Path

import pytest
import transformers

from p2prl.data.demonstration_rows import DemonstrationRow, TaskColumns
from tests.trl_episodes import write_family
from tests.unit.environments.test_demonstrations import Encoding, chat_of

pytestmark = pytest.mark.needs("trl")
ENDS = {
    "smollm2": "<|im_end|>",
    "qwen2_5": "<|im_end|>",
    "qwen3": "<|im_end|>",
    "qwen3_5_think": "<|im_end|>",
    "llama3_1": "<|eot_id|>",
    "gemma3": "<end_of_turn>",
    "phi3_5": "<|end|>",
    "smollm3": "<|im_end|>",
}
WORDS = (
    "fjord",
    "na\u00efve",
    "\u4f60\u597d",
    "\U0001f600",
    '"quoted"',
    "a\\b",
    "{x}",
    "1 < 2",
    "\n",
    "\n\n",
    "\t",
    "null",
)
JSON_REPLIES = ([{"from": "Oslo", "to": "Rome"}], {"role": "user", "age": 7}, ["a", "b"], [])
PROPERTIES = {"word": {"type": "string"}, "count": {"type": ["integer", "null"]}}
TOOL = {"name": "define", "description": "Explain.", "parameters": {"type": "object", "properties": PROPERTIES}}


def generate(rng, thinks):
    """Return exchanges: a message of the user or a result, and the reply with its thought, call and mark."""

    def words():
        return f"w{rng.randrange(10**6)} {' '.join(rng.choices(WORDS, k=3))}."

    exchanges = []
    count = rng.choice([1, 1, 2, 3, 4])
    for number in range(count):
        text = rng.choice([words(), f"    {words()}", f"{words()}\n", json.dumps(rng.choice(JSON_REPLIES))])
        is_last = number == count - 1
        call = {"name": "define", "arguments": {"word": f"a{number}", "count": rng.choice([None, 3])}}
        call = call if not is_last and rng.random() < 0.4 else None
        exchanges.append(
            {
                "given": words(),
                "is_result": bool(exchanges and exchanges[-1]["call"]),
                "text": "" if call else text,
                "call": call,
                "thought": words() if thinks else "",
                "is_trained": is_last or rng.random() < 0.75,
            }
        )
    return exchanges


def inline(each):
    return f"<think>\n{each['thought']}\n</think>\n\n" if each["thought"] else ""


def messages(exchanges, reply, user="user", result="tool", keys=("role", "content")):
    given = (dict(zip(keys, (result if each["is_result"] else user, each["given"]), strict=True)) for each in exchanges)
    return [turn for first, each in zip(given, exchanges, strict=True) for turn in (first, *reply(each))]


def openai(each):
    calls = (
        [{"id": "a", "function": each["call"] | {"arguments": json.dumps(each["call"]["arguments"])}}]
        if each["call"]
        else None
    )
    marks = {"weight": int(each["is_trained"]), "reasoning_content": each["thought"]}
    return [{"role": "assistant", "content": each["text"] or None, "tool_calls": calls, **marks}]


def trl(each):
    calls = {"tool_calls": [{"type": "function", "function": each["call"]}]} if each["call"] else {}
    return [{"role": "assistant", "content": each["text"], "thinking": each["thought"], **calls}]


def sharegpt(each):
    role, text = ("function_call", json.dumps(each["call"])) if each["call"] else ("gpt", each["text"])
    return [{"from": role, "value": inline(each) + text}]


def llama_factory(each):
    kind, text = ("tool_call", json.dumps(each["call"])) if each["call"] else ("text", each["text"])
    parts = [{"type": "reasoning", "value": each["thought"]}] * bool(each["thought"]) + [{"type": kind, "value": text}]
    return [{"role": "assistant", "content": parts, "loss_weight": float(each["is_trained"])}]


def swift(each):
    texts = {"assistant": inline(each) + each["text"], "tool_call": each["call"] and json.dumps(each["call"])}
    return [{"role": role, "content": text, "loss": each["is_trained"]} for role, text in texts.items() if text]


def axolotl(each):
    parts = [{"type": "thinking", "thinking": each["thought"]}] * bool(each["thought"])
    parts += [{"type": "text", "text": text} for text in (each["text"][:3], each["text"][3:])]
    return [trl(each)[0] | {"thinking": None, "content": parts, "train": each["is_trained"]}]


def hermes(each):
    text = f"<tool_call>\n{json.dumps(each['call'])}\n</tool_call>" if each["call"] else each["text"]
    return [{"from": "gpt", "value": inline(each) + text}]


def layouts(exchanges):
    """Yield a row in each layout that can express the chat."""
    keys = ("from", "value")
    yield {"messages": messages(exchanges, openai)}
    yield {"messages": json.dumps(messages(exchanges, openai))}
    yield {"messages": messages(exchanges, llama_factory)}
    yield {"chosen_messages": messages(exchanges, llama_factory), "rejected_messages": []}
    yield {"messages": messages(exchanges, swift, result="tool_response")}
    yield {"messages": messages(exchanges, axolotl)}
    if not all(each["is_trained"] for each in exchanges):
        return
    chat = messages(exchanges, trl)
    yield {"messages": chat, "label": True}
    yield {"prompt": chat[:1], "completion": chat[1:]}
    yield {"chosen": chat, "rejected": []}
    yield {"conversations": messages(exchanges, sharegpt, "human", "observation", keys)}
    tagged = [
        each | {"given": f"<tool_response>\n{each['given']}\n</tool_response>"} if each["is_result"] else each
        for each in exchanges
    ]
    yield {"conversations": messages(tagged, hermes, "human", "tool", keys)}
    if any(each["call"] for each in exchanges):
        return
    *history, (question, reply) = pairs = [[each["given"], inline(each) + each["text"]] for each in exchanges]
    yield {"instruction": question, "input": "", "output": reply, "history": history}
    yield {"query": question, "response": reply, "history": history}
    yield {"conversation": [{"human": asked, "assistant": said} for asked, said in pairs]}
    if not history:
        yield {"prompt": question, "completion": reply}
        yield {"question": question, "reasoning": exchanges[0]["thought"], "answer": exchanges[0]["text"]}
        yield {"input": {"messages": chat[:1]}, "preferred_output": chat[1:], "non_preferred_output": []}
        yield {"conversations": [{"from": "human", "value": question}], "chosen": sharegpt(exchanges[0])[0]}


@pytest.mark.parametrize("family", ENDS)
def test_generated_chats_keep_their_replies_in_every_layout(tmp_path, family):
    write_family(tmp_path, family, ENDS[family])
    encoding = Encoding(tmp_path)
    parse = encoding.scorer.demonstrations._tool_format.parse
    rng = random.Random(family)
    for _ in range(12):
        exchanges = generate(rng, thinks=encoding.tokenizer.template.thinks or rng.random() < 0.3)
        trained = [each for each in exchanges if each["is_trained"]]
        for columns in layouts(exchanges):
            encoded = encoding.row(columns | {"tools": [TOOL]}, context=10**4)
            assert not encoded.fault and not encoded.doubts, columns
            assert all(each["given"] in "".join(encoded.texts[::2]) or each["is_result"] for each in exchanges)
            assert len(encoded.texts[1::2]) == len(trained), columns
            for each, text, token_ids in zip(trained, encoded.texts[1::2], encoded.episode.parts[::2], strict=True):
                thought, _, reply = text.rpartition("</think>\n\n")
                assert thought.removeprefix("<think>").strip() == each["thought"], columns
                if each["call"]:
                    (call,) = parse(encoding.tokenizer.encode_plain(reply), (), [TOOL]).message["tool_calls"]
                    assert call["function"] == each["call"], columns
                else:
                    assert reply == each["text"] + ENDS[family], columns
                assert token_ids[-1] in encoding.tokenizer.stop_ids


def test_rows_without_a_loss_use_all_their_columns():
    for columns in layouts(generate(random.Random(1), thinks=True)):
        row = DemonstrationRow(columns, TaskColumns())
        row.read()
        assert not row.unused_columns and not row.remarks


@pytest.mark.slow
@pytest.mark.parametrize("family", ["smollm2", "qwen2_5", "llama3_1", "gemma3", "phi3_5"])
def test_ordinary_rows_get_the_tokens_and_masks_of_trl(tmp_path, family):
    """TRL also trains what a template writes after an end token, which the model never samples."""
    import trl
    from datasets import Dataset

    tokenizer = write_family(tmp_path, family, ENDS[family])
    system = [{"role": "system", "content": "Be brief."}]
    chats = [
        chat_of("Go.", "Yes."),
        system + chat_of("Na\u00efve?", "No.\n\nNever."),
        chat_of("Go.", "Where?", "Home.", "Yes."),
    ]
    sizes = {"hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 1, "num_attention_heads": 1}
    model = transformers.LlamaForCausalLM(transformers.LlamaConfig(vocab_size=len(tokenizer), **sizes))
    encoding = Encoding(tmp_path)
    marked = (Path(trl.__file__).parent / "chat_templates" / f"{family}_training.jinja").read_text()
    for is_whole in (False, True):
        rows = [{"messages": chat} if is_whole else {"prompt": chat[:-1], "completion": chat[-1:]} for chat in chats]
        tokenizer.chat_template = marked if is_whole else tokenizer.chat_template
        config = trl.SFTConfig(
            str(tmp_path / "out"), use_cpu=True, bf16=False, report_to=[], assistant_only_loss=is_whole
        )
        trainer = trl.SFTTrainer(model, config, train_dataset=Dataset.from_list(rows), processing_class=tokenizer)
        for row, prepared in zip(rows, trainer.train_dataset, strict=True):
            batch = trainer.data_collator([prepared])
            episode = encoding.row(row).episode
            pieces = (episode.prompt_ids, *episode.parts)
            token_ids = [token for piece in pieces for token in piece]
            labels = [token if number % 2 else -100 for number, piece in enumerate(pieces) for token in piece]
            theirs = batch["input_ids"][0].tolist()
            assert theirs[: len(token_ids)] == token_ids
            assert not tokenizer.decode(theirs[len(token_ids) :], skip_special_tokens=True).strip()
            is_sampled = [before not in encoding.tokenizer.stop_ids for before in (None, *token_ids)][:-1]
            masked = [
                label if kept else -100 for label, kept in zip(batch["labels"][0].tolist(), is_sampled, strict=False)
            ]
            assert masked == labels
