"""A node that may lead refuses a recipe whose objective can't be used, before anything runs."""

import json

import pytest

from p2prl.errors import ConfigError, HubUnreachable
from p2prl.models.chat.char_tokenizer import VOCAB_SIZE
from p2prl.node.startup import base_model, prepare_process
from p2prl.node.startup.base_model import prepare_base, prepare_model
from p2prl.recipe import find, parse
from p2prl.recipe.sections import ModelSection, ObjectiveSection
from p2prl.runtime.paths import Home


def changed(**section):
    return find("addition")[0].model_copy(update={"objective": ObjectiveSection.model_validate(section)})


@pytest.mark.slow
async def test_a_node_that_may_lead_finds_a_wrong_option(tmp_path) -> None:
    home = Home.locate(tmp_path)
    recipe = changed(name="a3po", options={"cpa": 5.0})
    with pytest.raises(ConfigError, match="did you mean 'cap'"):
        await prepare_base(recipe, home, learns=True)
    prepared = await prepare_base(recipe, home)
    assert prepared.weights.is_file()
    assert (prepared.hash, prepared.vocab_size) == (recipe.model.hash, VOCAB_SIZE)


async def test_the_childs_failures_keep_their_exit_codes(tmp_path, monkeypatch) -> None:
    monkeypatch.setenv("HF_ENDPOINT", "http://127.0.0.1:9")
    monkeypatch.setenv("HF_HOME", str(tmp_path / "hf"))
    with pytest.raises(HubUnreachable, match="check the connection") as caught:
        await prepare_model("hf:people/model", Home.locate(tmp_path))
    assert caught.value.exit_code == 75


async def test_other_weights_or_another_tokenizer_than_the_recipes_are_refused(tmp_path, monkeypatch) -> None:
    source = f"hf:people/model@{'0' * 40}"
    found = {"source": source, "weights": str(tmp_path), "hash": "1" * 64, "files": "2" * 64, "vocab_size": 9}

    async def answer(*_: object, **__: object) -> dict[str, object]:
        return found

    monkeypatch.setattr(base_model, "ask_child", answer)
    section = {"source": source, "hash": "1" * 64, "files": "2" * 64}
    for change, message in (({}, ""), ({"hash": "3" * 64}, "different model"), ({"files": "3" * 64}, "tokenizer")):
        model = ModelSection.model_validate(section | change)
        recipe = find("addition")[0].model_copy(update={"model": model})
        if not message:
            assert (await prepare_base(recipe, Home.locate(tmp_path))).files == "2" * 64
            continue
        with pytest.raises(ConfigError, match=message):
            await prepare_base(recipe, Home.locate(tmp_path))


def test_a_source_with_control_characters_is_no_recipe() -> None:
    text = find("addition")[1].replace("builtin:addition", "hf:a\\u0000b/c")
    with pytest.raises(ConfigError, match="control characters"):
        parse(text, "a recipe")


def test_the_child_accepts_a_right_option(tmp_path, capsys) -> None:
    recipe = changed(name="decoupled_ppo", prox="recompute", options={"cap": 4.0})
    assert prepare_process.main("builtin:addition", str(tmp_path), recipe.model_dump_json(by_alias=True)) == 0
    assert json.loads(capsys.readouterr().out)["hash"] == recipe.model.hash


def test_the_child_tries_an_objective_alone(capsys) -> None:
    for options, wanted in (({"cap": 4.0}, {"ignored"}), ({"cap": -1.0}, {"type", "kind", "message"})):
        text = changed(name="tis", options=options).model_dump_json(by_alias=True)
        assert prepare_process.main("", "", text) == ("message" in wanted)
        assert json.loads(capsys.readouterr().out).keys() == set(wanted)
