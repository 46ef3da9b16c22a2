"""A founder's images: what is read, what a person would see, and what is refused."""

import base64
import io
import json
import zipfile

import pyarrow
import pyarrow.parquet
import pytest
from msgspec.structs import replace
from PIL import Image, ImageCms

from p2prl.data import image_file, pictures
from p2prl.data.columns import read_stored
from p2prl.data.convert import ConvertOptions, convert
from p2prl.data.files import DataFile
from p2prl.data.gallery import Gallery, ImageRules
from p2prl.data.image_file import ImageFiles
from p2prl.environments.isolation.image_decoder import confined_decoder
from p2prl.environments.messages import RewardInput
from p2prl.environments.sources.canonical_rows import row_messages
from p2prl.errors import ConfigError
from p2prl.founder_code import reward_model
from p2prl.founder_code.calling import RewardFunctions
from p2prl.founder_code.images import holds_image
from p2prl.models.images.marks import ImageMark, marks_in, replace_marks
from p2prl.operations.inputs.demonstrations import keep_demonstrations
from p2prl.operations.inputs.images import rules_of_model
from p2prl.recipe import Recipe
from p2prl.records import Pixels
from p2prl.runtime.paths import Home
from tests.unit.environments.test_whole_groups import SETUP

RED, BLUE, WHITE = (255, 0, 0), (0, 0, 255), (255, 255, 255)
ASK = {"type": "text", "text": "Q"}
PLACE = {"type": "image"}


def saved(image, kind="PNG", **options):
    return pictures.encode(image, kind, **options)


def plain(colour, size=(8, 8)):
    return saved(Image.new("RGB", size, colour))


def seen(content, max_pixels=10_000):
    return Image.open(io.BytesIO(pictures.normalise(content, max_pixels)[0]))


def user(*parts):
    return [{"role": "user", "content": list(parts)}]


@pytest.fixture
def read(tmp_path):
    """Return the converted rows, each with its prompt, in which an image is named by its colour."""
    for name in ("data", "scratch"):
        (tmp_path / name).mkdir()
    for name in ("red", "blue"):
        (tmp_path / "data" / f"{name}.png").write_bytes(plain(name))

    def colour(mark):
        return {RED: "(red)", BLUE: "(blue)"}[Image.open(tmp_path / "scratch" / mark.hash.hex()).getpixel((0, 0))]

    def read(*rows, suffix=".jsonl", **options):
        source = tmp_path / "data" / f"rows{suffix}"
        rows = [{"answer": "1"} | row for row in rows]
        if suffix == ".parquet":
            pyarrow.parquet.write_table(pyarrow.Table.from_pylist(rows), source)
        else:
            source.write_text("\n".join(map(json.dumps, rows)))
        gallery = Gallery(ImageRules(lambda: 10_000), pictures.normalise, tmp_path / "scratch")
        result = convert([DataFile(source)], tmp_path / "out", ConvertOptions(gallery=gallery, **options))
        stored = list(read_stored(tmp_path / "out"))
        texts = ("|".join(each["content"] for each in row_messages(row, "", result.template)) for row in stored)
        return [replace_marks(text, colour) for text in texts]

    return read


ENCODED = base64.b64encode(plain("red")).decode()
EXCHANGE = [{"role": role, "content": role[0]} for role in ("system", "user", "assistant", "user")]


@pytest.mark.parametrize(
    ("row", "prompt"),
    [
        ({"question": "Q", "Image": "red.png"}, "(red)Q"),
        ({"question": "Q", "image": ".\\red.png "}, "(red)Q"),
        ({"question": "Q", "image": ENCODED}, "(red)Q"),
        ({"prompt": EXCHANGE, "images": ["red.png", "blue.png", "red.png"]}, "s|(red)(blue)(red)u|a|u"),
        ({"question": "Q", "image": "red.png", "images": ["blue.png"]}, "(blue)Q"),
        ({"prompt": user(PLACE, ASK, PLACE), "images": ["red.png", "blue.png"]}, "(red)Q(blue)"),
        ({"prompt": user(PLACE | {"image": "red.png"}, ASK, PLACE), "image": "blue.png"}, "(red)Q(blue)"),
        (
            {"prompt": user(ASK, {"type": "image_url", "image_url": {"url": f"data:image/png;base64,{ENCODED}"}})},
            "Q(red)",
        ),
        ({"prompt": user(PLACE | {"source": {"type": "base64", "data": ENCODED}}, ASK)}, "(red)Q"),
        ({"prompt": [{"role": "user", "content": "Q", "images": ["red.png"]}]}, "(red)Q"),
        ({"conversations": [{"from": "human", "value": "Q\n<image>"}], "image": "red.png"}, "Q\n(red)"),
        ({"question": "Q", "image": None}, "Q"),
    ],
)
def test_images_are_placed_as_other_trainers_place_them(read, row, prompt):
    assert read(row) == [prompt]


def test_a_name_finds_its_file_however_its_accents_are_encoded(read, tmp_path):
    (tmp_path / "data" / "cafe\u0301.png").write_bytes(plain("red"))
    assert read({"question": "Q", "image": "caf\u00e9.png"}) == ["(red)Q"]


def test_parquet_has_its_images_as_bytes_and_pads_parts(read):
    row = {"prompt": user(ASK | {"image": None}, PLACE), "image": {"bytes": plain("blue"), "path": "gone.png"}}
    assert read(row, suffix=".parquet") == ["Q(blue)"]


def test_a_template_may_place_the_image_and_drop_leaves_it_out(read):
    row = {"question": "Q", "image": "red.png"}
    assert read(row, template="{question} {image}") == ["Q (red)"] and read(row, images="drop") == ["Q"]


def test_a_model_without_sight_refuses_files_that_are_there(tmp_path):
    source = tmp_path / "rows.jsonl"
    source.write_text(json.dumps({"question": "Q", "answer": "1", "image": "red.png"}))
    options = ConvertOptions(gallery=Gallery(ImageRules(), pictures.normalise, tmp_path))
    convert([DataFile(source)], tmp_path / "out", options)
    (tmp_path / "red.png").write_bytes(plain("red"))
    with pytest.raises(ConfigError, match=r"row 1 .* never see it.*images=drop"):
        convert([DataFile(source)], tmp_path / "out", options)


def test_a_test_image_is_not_trained_on_although_its_question_is(read):
    rows = [("red.png", "test"), (ENCODED, "train"), ("blue.png", "train")]
    assert read(*({"question": "Q", "image": image, "split": split} for image, split in rows)) == ["(red)Q", "(blue)Q"]


@pytest.mark.parametrize(
    ("row", "cause"),
    [
        ({"image": "green.png"}, "'green.png' of line 2 of rows.jsonl is missing"),
        ({"image": "rows.jsonl"}, "'rows.jsonl' of line 2 .* is damaged"),
        ({"image": "../private.png"}, "lies outside"),
        ({"image": "/private.png"}, "lies outside"),
        ({"image": "https://example.invalid/red.png"}, "fetches none"),
        ({"image": 7}, "neither the name"),
        ({"images": ["red.png"] * 17}, "more than the 16"),
        ({"video": "film.mp4"}, "has a video"),
        ({"prompt": user(ASK, {"type": "video", "video": "film.mp4"})}, "video"),
        ({"prompt": user(PLACE, ASK)}, "the row has none"),
        ({"prompt": user(PLACE, PLACE, ASK), "image": "red.png"}, "places for 2"),
        ({"prompt": [{"role": "system", "content": [PLACE | {"url": "red.png"}]}, *user(ASK)]}, "not the user's"),
    ],
)
def test_a_refusal_names_its_cause(read, row, cause):
    with pytest.raises(ConfigError, match=cause):
        read({"prompt": "Q", "image": "red.png"}, {"prompt": "Q"} | row)


@pytest.mark.parametrize(("limit", "cause"), [("MAX_IMAGES", "one more than"), ("MAX_BYTES", "max_pixels")])
def test_a_data_set_has_limits(read, monkeypatch, limit, cause):
    monkeypatch.setattr(image_file, limit, 1 if limit == "MAX_IMAGES" else 1500)
    with pytest.raises(ConfigError, match=f"line 2.*{cause}"):
        read({"prompt": "Q", "image": "red.png"}, {"prompt": "Q", "image": "blue.png"})


def test_a_photo_is_upright_scaled_down_and_without_metadata():
    photo = Image.new("RGB", (400, 200), BLUE)
    photo.paste(RED, (0, 0, 200, 200))
    exif = Image.Exif()
    exif.update({0x0112: 6, 0x010F: "Private camera"})  # The left edge is the top.
    content = saved(photo, "JPEG", exif=exif, comment="Private note")
    image = seen(content, 5000)
    assert image.size == (50, 100) and not image.info and b"Private" not in pictures.normalise(content, 5000)[0]
    assert image.getpixel((25, 10)) == pytest.approx(RED, abs=4) and image.getpixel((25, 90)) == pytest.approx(
        BLUE, abs=4
    )


def palette_with_transparency():
    image = Image.new("P", (8, 8), 0)
    image.putpalette(RED)
    return saved(image, transparency=0)


SRGB = ImageCms.ImageCmsProfile(ImageCms.createProfile("sRGB")).tobytes()
SWAPPED = SRGB.replace(b"rXYZ", b"----").replace(b"bXYZ", b"rXYZ").replace(b"----", b"bXYZ")


@pytest.mark.parametrize(
    ("content", "colour"),
    [
        (saved(Image.new("RGBA", (8, 8), (0, 0, 0, 0))), WHITE),
        (saved(Image.new("LA", (8, 8), (0, 128))), (127, 127, 127)),
        (palette_with_transparency(), WHITE),
        (saved(Image.new("L", (8, 8), 90), "JPEG"), (90, 90, 90)),
        (saved(Image.new("I;16", (8, 8), 90 * 257)), (90, 90, 90)),
        (saved(Image.new("1", (8, 8), 1), "TIFF"), WHITE),
        (saved(Image.new("CMYK", (8, 8), (0, 255, 255, 0)), "JPEG"), RED),
        (saved(Image.new("RGB", (8, 8), RED), icc_profile=SWAPPED), BLUE),
        (saved(Image.new("RGB", (8, 8), RED), icc_profile=b"broken"), RED),
    ],
    ids=["clear", "half clear", "palette", "grey", "16 bits", "1 bit", "CMYK", "profile", "broken profile"],
)
def test_any_colour_mode_gives_what_a_person_sees(content, colour):
    image = seen(content)
    assert image.mode == "RGB" and image.getpixel((4, 4)) == pytest.approx(colour, abs=2) and not image.info


def test_a_drawing_is_stored_exactly_and_a_photo_as_jpeg():
    noise = Image.merge("RGB", [Image.effect_noise((200, 200), 40) for _ in range(3)])
    assert seen(saved(noise), 40_000).format == "JPEG" and seen(plain("red", (200, 200)), 40_000).format == "PNG"


@pytest.mark.parametrize(
    ("content", "cause"),
    [
        (b"P6 60000 60000 255 ", "none of PNG"),
        (saved(Image.new("1", (8, 8)), "BMP").replace(b"\x08\0\0\0\x08\0\0\0", b"\xff\xff\0\0" * 2), "65,535 x 65,535"),
        (saved(Image.effect_noise((64, 64), 40))[:500], "is damaged"),
        (plain("red", (900, 2)), "too narrow"),
        (saved(Image.new("L", (8, 8)), "GIF", save_all=True, append_images=[Image.new("L", (8, 8), 9)]), "frames"),
    ],
    ids=["format", "pixels", "cut", "narrow", "film"],
)
def test_an_unusable_image_is_refused(content, cause):
    with pytest.raises(ConfigError, match=cause):
        seen(content)


@pytest.mark.slow
def test_the_confined_process_decodes_alike_and_outlives_a_bad_file():
    content = saved(Image.new("RGB", (8, 8), RED), "WEBP", icc_profile=SWAPPED)
    with confined_decoder() as normalise:
        with pytest.raises(ConfigError, match="damaged"):
            normalise(b"no image", 100)
        assert normalise(content, 100) == pictures.normalise(content, 100)


def test_a_member_takes_only_the_image_that_a_hash_names(tmp_path):
    gallery = Gallery(ImageRules(lambda: 100), pictures.normalise, tmp_path)
    (mark,) = marks_in(gallery.add(plain("red"), tmp_path, "row 1"))
    name, path = mark.hash.hex(), tmp_path / image_file.file_name("a" * 64)
    gallery.write(path, [mark.hash])
    stored = ImageFiles(["a" * 64], [tmp_path]).read(name)
    assert pictures.decode(stored).getpixel((0, 0)) == RED
    for content, compression in ((plain("blue"), zipfile.ZIP_STORED), (stored, zipfile.ZIP_DEFLATED)):
        with zipfile.ZipFile(path, "w", compression) as archive:
            archive.writestr(name, content)
        with pytest.raises(ConfigError, match="damaged"):
            ImageFiles(["a" * 64], [tmp_path]).read(name)
    with pytest.raises(ConfigError, match="not on this machine"):
        ImageFiles(["b" * 64], [tmp_path]).read(name)


def test_an_image_in_a_tools_result_is_noticed():
    image = Image.new("RGB", (8, 8))
    assert holds_image(image) and holds_image([ASK, PLACE | {"image": image}]) and not holds_image([ASK])


def test_a_reward_model_gets_the_words_and_a_founders_own_class_the_image():
    class RewardModel:
        def __call__(self, prompts, **columns):
            return [float(each[0]["content"][0]["image"].width) for each in prompts]

    names = {}
    exec(reward_model.SOURCE, names)
    judge = object.__new__(names["RewardModel"])
    judge.score = lambda whole: float([each["content"] for each in whole] == ["Q", "A"])
    functions = RewardFunctions({"judge": judge, "own": RewardModel()}, replace(SETUP, is_chat=True), ())
    prompt = {"role": "user", "content": f"{ImageMark(bytes(32), 2, 1)}Q"}
    group = RewardInput((prompt,), "{}", ("A",), ((0,),), images=(Pixels(bytes(32), 2, 1, bytes(6)),))
    assert functions.score(group) == (((1.0, 2.0),), ("",))


@pytest.mark.parametrize(("source", "cause"), [("SmolVLM", "no model source"), ("builtin:addition", "only text")])
def test_a_mistyped_model_is_not_taken_for_one_that_reads_only_text(tmp_path, source, cause):
    with pytest.raises(ConfigError, match=cause):
        rules_of_model(Home.locate(tmp_path), source).max_pixels()


def test_a_members_copy_of_a_recipe_keeps_the_images_of_its_demonstrations(tmp_path):
    model = {"source": "builtin:addition", "hash": "0" * 64}
    start = {"hash": "1" * 64, "image_file": "2" * 64, "image_bytes": 3}
    task = {"name": "addition"}
    recipe = Recipe.model_validate({"schema": 5, "name": "a", "model": model, "environment": task, "warm_start": start})
    home, name = Home.locate(tmp_path), image_file.file_name("2" * 64)
    (downloads := home.of(recipe.swarm_id).data).mkdir(parents=True)
    (downloads / name).write_bytes(b"zip")
    keep_demonstrations(home, recipe)
    assert (home.datasets / name).read_bytes() == b"zip"
