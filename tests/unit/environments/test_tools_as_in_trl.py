"""The same turns through TRL's `GRPOTrainer` and through p2prl. It needs TRL, whose package has the families' templates."""

import runpy
from pathlib import Path

import pytest
import transformers

from tests.tools import call, tool_client

trl = pytest.importorskip("trl")
pytestmark = [pytest.mark.long]
CODE = '''
async def echo(text: str) -> dict:
    """Repeat a text.

    Args:
        text: The text.
    """
    return {"said": text}

class Counter:
    def reset(self, **row):
        self.count = 0
        return " Count to 3."

    def add(self, step: int) -> int:
        """Count on.

        Args:
            step: How far.
        """
        if step < 0:
            raise ValueError("no way back")
        self.count += step
        return self.count

    def get_reward(self):
        return self.count
'''


def bare_json(name, **arguments):
    return (
        call(name, **arguments)
        .removeprefix("<tool_call>")
        .removesuffix("</tool_call>")
        .replace("arguments", "parameters")
    )


def xml(name, **arguments):
    parameters = "".join(f"<parameter={key}>\n{value}\n</parameter>\n" for key, value in arguments.items())
    return f"<tool_call>\n<function={name}>\n{parameters}</function>\n</tool_call>"


@pytest.mark.parametrize(
    ("family", "end", "write", "thought"),
    [
        ("qwen2_5", "<|im_end|>", call, ""),
        ("qwen3", "<|im_end|>", call, "<think>\nHm.\n</think>\n\n"),
        ("qwen3_5_think", "<|im_end|>", xml, "Hm.\n</think>\n\n"),
        ("llama3_1", "<|eot_id|>", bare_json, ""),
    ],
    ids=["qwen2.5", "qwen3", "qwen3.5", "llama3.1"],
)
@pytest.mark.filterwarnings("ignore")
async def test_token_ids_masks_and_messages_equal_trls(tmp_path, family, end, write, thought):
    tokenizer = transformers.AutoTokenizer.from_pretrained("HuggingFaceTB/SmolLM2-135M-Instruct")
    tokenizer.add_special_tokens({"eos_token": end, "pad_token": "<|endoftext|>"})
    tokenizer.chat_template = (Path(trl.__file__).parent / "chat_templates" / f"{family}.jinja").read_text()
    tokenizer.save_pretrained(tmp_path)
    (tmp_path / "counter.py").write_text(CODE)
    echo = write("echo", text="naïve")
    scripts = [
        [write("add", step=1), write("add", step=2), "It is 3."],
        [write("add", step=-1), write("absent", step=1), write("add", step=1), write("add", step=1)],
        [echo if write is bare_json else f"{echo}\n{write('add', step=3)}", "Done."],
        ["No call."],
    ]
    file = str(tmp_path / "counter.py")
    async with tool_client(tmp_path, tools=file, environment_factory=file) as client:
        rounds = [[client.turn(thought + each[number]) for each in scripts if each[number:]] for number in range(4)]
        episodes = await client.open_episodes(0, 4, 0, 0)
        for turns in rounds:
            await episodes.reply(turns)
    ours = episodes.transcript.item
    prompt_ids, completion_ids, masks, messages = through_trl(tmp_path, tokenizer, rounds)
    assert prompt_ids == [list(ours.prompt_ids)] * 4
    assert completion_ids == list(map(list, ours.completions))
    assert masks == [[1 - part % 2 for part, length in enumerate(runs) for _ in range(length)] for runs in ours.runs]
    assert messages == episodes._messages


def through_trl(folder, tokenizer, rounds):
    from datasets import Dataset

    class Generated(Exception):
        pass

    class Trainer(trl.GRPOTrainer):
        def _generate_single_turn(self, *args, **kwargs):
            return [list(turn.token_ids) for turn in rounds.pop(0)], None, None

        def _generate(self, prompts):
            raise Generated(*super()._generate(prompts)[:4])

    code = runpy.run_path(str(folder / "counter.py"))
    sizes = {"hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 1, "num_attention_heads": 1}
    config = transformers.LlamaConfig(vocab_size=len(tokenizer), eos_token_id=tokenizer.eos_token_id, **sizes)
    rows = [{"prompt": [{"role": "user", "content": "Go."}]} for _ in range(4)]
    limits = {"num_generations": 4, "max_completion_length": 1024, "max_tool_calling_iterations": 3}
    trainer = Trainer(
        model=transformers.LlamaForCausalLM(config),
        args=trl.GRPOConfig(str(folder / "out"), use_cpu=True, bf16=False, report_to=[], **limits),
        train_dataset=Dataset.from_list(rows),
        processing_class=tokenizer,
        tools=[code["echo"]],
        environment_factory=code["Counter"],
    )
    with pytest.raises(Generated) as generated:
        trainer._generate_and_score_completions(rows)
    return generated.value.args
