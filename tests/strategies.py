"""Hypothesis strategies for every wire record, with any values that its types allow."""

from typing import Any

import msgspec
from hypothesis import strategies as st

from tests import factories
from tests.architecture.surface import wire_records

WIRE_RECORDS = tuple(wire_records())
MAX_ITEMS = 3  # in a collection: the kinds of values matter here, not the sizes

peer_ids = st.integers(0, 255).map(lambda number: factories.identity(number).peer_id)


def wire(kind: type) -> st.SearchStrategy[Any]:
    return of_type(msgspec.inspect.type_info(kind))


def of_type(info: msgspec.inspect.Type) -> st.SearchStrategy[Any]:
    match info:
        case msgspec.inspect.StructType():
            fields = [of_type(field.type) for field in info.fields]
            return st.builds(lambda kind, values: kind(*values), st.just(info.cls), st.tuples(*fields))
        case msgspec.inspect.Metadata():
            return of_type(info.type)
        case msgspec.inspect.IntType():
            low = info.ge if info.ge is not None else -(2**63)
            high = info.le if info.le is not None else info.lt - 1 if info.lt is not None else 2**63 - 1
            return st.integers(low, high)
        case msgspec.inspect.FloatType():
            return st.floats(info.ge, info.le, allow_nan=False)  # nan != nan would spoil every comparison
        case msgspec.inspect.BoolType():
            return st.booleans()
        case msgspec.inspect.BytesType():
            shortest = info.min_length or 0
            return st.binary(min_size=shortest, max_size=min(info.max_length or 64, max(64, shortest)))
        case msgspec.inspect.StrType():
            if info.pattern is not None and "1-9A-H" in info.pattern:
                return peer_ids
            if info.pattern is not None:
                return st.from_regex(info.pattern).filter(lambda text: len(text) <= (info.max_length or 64))
            return st.text(
                st.characters(codec="utf-8"), min_size=info.min_length or 0, max_size=min(info.max_length or 32, 32)
            )
        case msgspec.inspect.VarTupleType():
            items = of_type(info.item_type)
            return st.lists(items, min_size=info.min_length or 0, max_size=MAX_ITEMS).map(tuple)
        case msgspec.inspect.TupleType():
            return st.tuples(*map(of_type, info.item_types))
        case msgspec.inspect.NoneType():
            return st.none()
        case msgspec.inspect.UnionType():
            return st.one_of(*map(of_type, info.types))
        case msgspec.inspect.DictType():
            return st.dictionaries(of_type(info.key_type), of_type(info.value_type), max_size=MAX_ITEMS)
    raise TypeError(f"no strategy for {info}")
