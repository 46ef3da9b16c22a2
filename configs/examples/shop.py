"""Questions that the model answers by querying a SQLite database. Running this file writes it, and prints them."""

import json
import random
import re
import sqlite3
from contextlib import closing

DATABASE = "shop.sqlite"
NAMES = ("lamp", "chair", "mug", "rug", "clock", "vase", "desk", "towel", "kettle", "mirror", "shelf", "bowl")
COLOURS = ("red", "green", "blue", "white", "black", "yellow", "grey", "brown")
READS = (sqlite3.SQLITE_SELECT, sqlite3.SQLITE_READ, sqlite3.SQLITE_FUNCTION)


def query(sql: str) -> str:
    """Run a SELECT statement on the table products(name, colour, price, stock).

    Args:
        sql: The statement, in SQLite's dialect.
    """
    # Strangers write the statement, so it may only read, for a million steps, and with short values.
    with closing(sqlite3.connect(f"file:{DATABASE}?mode=ro", uri=True)) as database:
        database.set_authorizer(lambda action, *_: sqlite3.SQLITE_OK if action in READS else sqlite3.SQLITE_DENY)
        database.set_progress_handler(lambda: True, 1_000_000)
        database.setlimit(sqlite3.SQLITE_LIMIT_LENGTH, 10_000)
        return str(database.execute(sql).fetchmany(20))


def correct(completions, answer, **columns):
    numbers = [re.findall(r"\d+", messages[-1]["content"]) for messages in completions]
    return [float(found[-1:] == [right]) for found, right in zip(numbers, answer, strict=True)]


def _write_data():
    source = random.Random(0)
    products = [(name, colour, source.randint(5, 400), source.randint(0, 90)) for name in NAMES for colour in COLOURS]
    with closing(sqlite3.connect(DATABASE)) as database, database:
        database.executescript("DROP TABLE IF EXISTS products; CREATE TABLE products(name, colour, price, stock)")
        database.executemany("INSERT INTO products VALUES (?, ?, ?, ?)", products)
    for name, colour, price, stock in products:
        questions = {
            f"What does the {colour} {name} cost?": price,
            f"What is the stock of the {colour} {name}?": stock,
            f"How many products cost more than the {colour} {name}?": sum(other[2] > price for other in products),
        }
        for question, answer in questions.items():
            print(json.dumps({"prompt": [{"role": "user", "content": question}], "answer": str(answer)}))


if __name__ == "__main__":
    _write_data()
