import copy

from p2prl.runtime.bounded import BoundedDict


def test_the_key_that_was_set_longest_ago_is_dropped_however_keys_are_added():
    table = BoundedDict(2)
    table.update(a=1, b=2)
    table["a"] = 3
    assert table.setdefault("b", 0) == 2
    table.setdefault("c", 4)
    assert table == {"a": 3, "c": 4}
    table = copy.deepcopy(table)
    table |= {"d": 5}
    assert table == {"c": 4, "d": 5}
