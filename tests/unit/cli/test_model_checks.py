"""`recipe new` fits a recipe to its model: template options, thinking, LoRA's layers."""

import pytest
import tomlkit
import transformers

from p2prl import recipe as recipes
from p2prl.cli.recipe.env import parse_params
from p2prl.errors import ConfigError
from p2prl.models.chat.chat_template import as_messages
from p2prl.models.chat.tokenizer import FolderTokenizer
from p2prl.models.load import prepare
from p2prl.operations.inputs.model_checks import read_chat_template, suit_model
from tests import families
from tests.unit.cli.test_own_data import p2prl

CHAT = families.CHAT
SWITCHED = CHAT + "{% if enable_thinking is defined and enable_thinking is false %}<think>\n\n</think>{% endif %}"
OFF_BY_DEFAULT = CHAT + "{% if enable_thinking %}<think>{% endif %}"
ALWAYS = CHAT + "<think>\n"
NO_SYSTEM = "{% if messages[0].role == 'system' %}{{ raise_exception('no system role') }}{% endif %}" + CHAT


@pytest.fixture
def suited(tmp_path):
    def suit(template=CHAT, *options, family="llama", given=(), strings=(), model=None, **sections):
        folder = families.write(families.FAMILIES[family], tmp_path / "model", template)
        files = prepare(f"folder:{folder}", tmp_path / "cache", lambda _: None)
        model = {"source": f"folder:{folder}", "hash": files.hash.hex()} | (model or {})
        values = {"schema": 5, "name": "mine", "model": model, "environment": {"name": "addition"}} | sections
        document = tomlkit.parse(tomlkit.dumps(values))
        notes = suit_model(document, files.folder, parse_params(options), given, [*map(as_messages, strings)])
        return recipes.parse(tomlkit.dumps(document), "mine"), " ".join(notes)

    return suit


@pytest.mark.parametrize(
    ("template", "options", "written", "length", "said"),
    [
        (SWITCHED, (), {"enable_thinking": False}, 32, "thinking is turned off"),
        (SWITCHED, ("enable_thinking=true",), {"enable_thinking": True}, 128, "raised from 32 to 128"),
        (SWITCHED, ("enable_thinking=false",), {"enable_thinking": False}, 32, ""),
        (OFF_BY_DEFAULT, (), {}, 32, ""),
        (ALWAYS, (), {}, 128, "raised from 32 to 128"),  # half of this model's context
        (CHAT + "<think></think>", (), {}, 32, ""),
        (NO_SYSTEM, (), {}, 32, "no system role"),
        (None, (), {}, 32, "no chat template"),
    ],
)
def test_the_template_decides_on_thinking_and_length(suited, template, options, written, length, said):
    recipe, notes = suited(template, *options)
    assert (recipe.model.template_options, recipe.sampling.max_new_tokens) == (written, length)
    assert said in notes if said else not notes


def test_a_length_that_the_user_chose_stays(suited):
    recipe, notes = suited(ALWAYS, given=["sampling.max_new_tokens"])
    assert recipe.sampling.max_new_tokens == 32 and "rarely finish" in notes


@pytest.mark.parametrize(
    ("template", "option", "message"),
    [
        (SWITCHED, "enable_thinkin=false", "no variable 'enable_thinkin'. Its variables: enable_thinking$"),
        (SWITCHED, "tokenize=false", "'tokenize' is not a variable"),
        (None, "enable_thinking=false", "has no chat template"),
    ],
)
def test_an_option_without_effect_is_refused(suited, template, option, message):
    with pytest.raises(ConfigError, match=message):
        suited(template, option)


def test_lora_gets_all_linear_layers_where_the_default_names_others(suited):
    recipe, notes = suited(family="phi3", learner={"training": "lora"})
    assert recipe.learner.lora.targets == ("all-linear",)
    assert "down_proj, gate_up_proj, o_proj, qkv_proj" in notes
    with pytest.raises(ConfigError, match=r"no linear layer named 'q_proj'.*qkv_proj"):
        suited(family="phi3", learner={"training": "lora", "lora": {"targets": ["q_proj"]}})
    assert suited(learner={"training": "lora"})[0].learner.lora == recipes.LoraSection()


FORMATTED = "user: Pick one.<end>assistant: I pick"


def seen(tmp_path, recipe, prompt):
    tokenizer = FolderTokenizer(tmp_path / "model", recipe.model.tokenizer_options)
    return tokenizer.decode_verbatim(tokenizer.encode_prompt(prompt))


@pytest.mark.parametrize("template", [CHAT, SWITCHED, ALWAYS])
def test_a_string_with_the_chat_template_is_not_wrapped_again(suited, tmp_path, template):
    recipe, _ = suited(template, strings=[FORMATTED])
    assert seen(tmp_path, recipe, FORMATTED) == FORMATTED


def test_a_plain_string_is_wrapped_and_the_switch_is_named(suited, tmp_path):
    recipe, notes = suited(strings=["Hi"])
    assert seen(tmp_path, recipe, "Hi") == "user: Hi<end>assistant: " and "model.text_prompts=exact" in notes
    assert seen(tmp_path, suited(strings=["Hi"], model={"text_prompts": "exact"})[0], "Hi") == "Hi"


def test_an_exact_prompt_has_one_bos_token(suited, tmp_path):
    recipe, _ = suited(model={"text_prompts": "exact"})
    tokenizer = transformers.AutoTokenizer.from_pretrained(tmp_path / "model", bos_token="<pad>")
    tokenizer.add_bos_token = True
    tokenizer.save_pretrained(tmp_path / "model")
    assert seen(tmp_path, recipe, "Hi") == seen(tmp_path, recipe, "<pad>Hi") == "<pad>Hi"


def test_a_last_message_of_the_assistant_is_continued(suited, tmp_path):
    begun = [*as_messages("Pick one."), {"role": "assistant", "content": "I pick"}]
    assert seen(tmp_path, suited()[0], begun) == FORMATTED


@pytest.mark.parametrize("template", [CHAT, None])
def test_a_recipe_has_its_own_chat_template(suited, tmp_path, template):
    own = "Q:\r\n{% for each in messages %}{{ each.content }}{% endfor %} A:\r\n"
    (tmp_path / "own.jinja").write_bytes(own.encode("utf-8-sig"))
    recipe, notes = suited(template, model={"chat_template": read_chat_template(str(tmp_path / "own.jinja"))})
    assert seen(tmp_path, recipe, "Hi") == "Q:\nHi A:" and "sampling.stop" in notes


@pytest.mark.parametrize(
    ("given", "cause"),
    [
        ({"strings": [FORMATTED, "Hi"]}, "others don't, like 'Hi'"),
        ({"strings": [FORMATTED], "environment": {"name": "addition", "system": "Be brief."}}, "system prompt"),
        ({"model": {"chat_template": "own.jinja"}}, "--chat-template FILE"),
        ({"model": {"chat_template": "{% for %}"}}, "chat template refuses"),
    ],
)
def test_prompts_that_would_be_garbled_are_refused(suited, given, cause):
    with pytest.raises(ConfigError, match=cause):
        suited(**given)


@pytest.mark.slow
def test_the_command_takes_template_options_and_computers(tmp_path):
    folder = families.write(families.FAMILIES["llama"], tmp_path / "model", SWITCHED)
    options = (
        "--template-option",
        "enable_thinking=true",
        "--cards",
        "2x 12GB, cpu",
        "--out",
        str(tmp_path / "x.toml"),
    )
    result = p2prl(tmp_path, "recipe", "new", "x", "--model", f"folder:{folder}", *options)
    assert result.exit_code == 0 and "2 x 12GB" in result.output, result.output
    assert recipes.load(tmp_path / "x.toml").model.template_options == {"enable_thinking": True}


def test_a_special_token_among_the_stop_strings_becomes_an_end_token(suited):
    recipe, _ = suited(sampling={"stop": ["<pad>", "<end>", "done"]})
    assert recipe.model.end_tokens == ("<end>", "<pad>")


def test_completions_end_where_the_models_own_template_ends_a_turn(suited):
    recipe, notes = suited(CHAT.replace("<end>", " <pad>"))
    assert recipe.model.end_tokens == ("<pad>",) and "end_tokens" in notes
