"""Draw pictures of shapes to count: `python shapes.py FOLDER` writes train.jsonl, test.jsonl and their images."""

import json
import random
import sys
from pathlib import Path

from PIL import Image, ImageDraw

QUESTION = "How many shapes are there? Answer with one digit."
COLOURS = ("red", "green", "blue", "orange", "purple")
MAX_SHAPES = 5
CELLS = 4  # on each side; a cell has at most one shape
CELL_PIXELS = 128
NUM_ROWS = {"train": 60, "test": 60}  # A CPU takes seconds for each new image.


def draw(count: int, source: random.Random) -> Image.Image:
    image = Image.new("RGB", (CELLS * CELL_PIXELS,) * 2, "white")
    pen = ImageDraw.Draw(image)
    for cell in source.sample(range(CELLS**2), count):
        size = source.randint(CELL_PIXELS // 2, CELL_PIXELS - 16)
        left, top = (place * CELL_PIXELS + source.randint(4, CELL_PIXELS - 4 - size) for place in divmod(cell, CELLS))
        shape = source.choice((pen.ellipse, pen.rectangle))
        shape((left, top, left + size, top + size), fill=source.choice(COLOURS))
    return image


def write(folder: Path, split: str, num_rows: int) -> None:
    """Every count is equally frequent, so a model that ignores the image can't be right more often than by chance."""
    (folder / "images").mkdir(parents=True, exist_ok=True)
    source = random.Random(split)
    with (folder / f"{split}.jsonl").open("w", encoding="utf-8") as rows:
        for number in range(num_rows):
            count = 1 + number % MAX_SHAPES
            name = f"images/{split}-{number}.png"
            draw(count, source).save(folder / name)
            prompt = [{"role": "user", "content": QUESTION}]
            print(json.dumps({"prompt": prompt, "image": name, "answer": str(count)}), file=rows)


if __name__ == "__main__":
    for split, num_rows in NUM_ROWS.items():
        write(Path(sys.argv[1]), split, num_rows)
