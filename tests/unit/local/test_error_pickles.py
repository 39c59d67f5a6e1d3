"""The errors of a local cluster survive pickling, which a process pool needs to report them."""

from __future__ import annotations

import inspect
import pickle
from pathlib import Path

import pytest

from raftkv.local import errors

# An argument for each type that the errors' constructors have in their annotations.
EXAMPLES = {
    "bool": True,
    "int": 3,
    "int | None": 4,
    "float": 0.5,
    "str": "n1",
    "tuple[str, ...]": ("n2",),
    "Path": Path("data"),
    "Path | None": Path("data"),
}
SUBCLASSES = [each for each in errors.LocalClusterError.__subclasses__() if each.__module__ == errors.__name__]


@pytest.mark.parametrize("cls", SUBCLASSES)
def test_an_error_keeps_its_class_message_and_attributes(cls: type[Exception]) -> None:
    error = cls(**{name: EXAMPLES[each.annotation] for name, each in inspect.signature(cls).parameters.items()})
    loaded = pickle.loads(pickle.dumps(error))
    assert type(loaded) is cls
    assert str(loaded) == str(error)
    assert vars(loaded) == vars(error)
