"""What a release has pickled loads in this checkout, with nothing missing.

The test runs for each released `version`. With that version's code, the program `pickles.py` pickles an example of each
public class, and prints the pickles with the names of their `fields`. Each field of a dataclass holds its own name,
which reveals a changed order. `pickles.example` builds today's example of a class.
"""

from __future__ import annotations

import dataclasses
import inspect
import json
import pickle
import pkgutil
from collections.abc import Iterator

import pytest

import raftkv
from tests.released import pickles
from tests.support.released import Release, unpack_once

pytestmark = pytest.mark.slow


def is_promised(version: str, name: str) -> bool:
    """Return whether docs/operate/compatibility.md promises that this version's pickles of the class still load."""
    if version in ("0.1.0", "0.2.0", "0.3.0") and ".recipes." in name:
        return "client" not in inspect.signature(pkgutil.resolve_name(name).__init__).parameters
    return version != "0.1.0"


def missing(loaded: object, new: object, path: str, seen: set[int]) -> Iterator[str]:
    """Yield the attributes that a new object and its parts have, but the loaded one lacks."""
    is_client = isinstance(new, raftkv.Client | raftkv.AsyncClient)  # loading one calls its constructor
    if id(new) in seen or is_client or not type(new).__module__.startswith("raftkv"):
        return
    seen.add(id(new))
    fields = dataclasses.fields(new) if dataclasses.is_dataclass(new) else ()
    for name in {*getattr(new, "__dict__", ()), *getattr(new, "__slots__", ()), *(each.name for each in fields)}:
        if hasattr(loaded, name):
            yield from missing(getattr(loaded, name), getattr(new, name), f"{path}.{name}", seen)
        elif hasattr(new, name):
            yield f"{path}.{name} is missing"


def problems(name: str, old: dict) -> Iterator[str]:
    """Yield what goes wrong when today's code loads the old pickle of a class."""
    try:
        loaded = pickle.loads(bytes.fromhex(old["pickle"]))
    except Exception as error:  # noqa: BLE001 - report all classes at once
        yield f"{name} does not load: {error!r}"
        return
    yield from missing(loaded, pickles.example(name, pkgutil.resolve_name(name)), name, set())
    yield from (f"{name}.{field} has changed" for field in old["fields"] if getattr(loaded, field, None) != field)


def test_a_pickled_deadline_still_interrupts(tmp_path_factory: pytest.TempPathFactory) -> None:
    """0.11.0 pickled this setting under another name, and the default would hide its loss from the test below."""
    program = "import pickle, raftkv.recipes; print(pickle.dumps(raftkv.recipes.deadline(5, interrupt=True)).hex())"
    assert pickle.loads(bytes.fromhex(unpack_once("0.11.0", tmp_path_factory).run("-c", program)))._interrupts is True


@pytest.mark.parametrize("kind", ["Client", "AsyncClient"])
def test_a_client_that_was_pickled_with_a_number_as_its_retry_loads(kind: str, tmp_path_factory) -> None:
    """The constructor refuses these settings, but 0.5.0 accepted and pickled them."""
    client = f"raftkv.{kind}('127.0.0.1:1', retry=3, breaker=None, namespace='a/')"
    program = f"import pickle, raftkv; print(pickle.dumps({client}).hex())"
    settings = pickle.loads(bytes.fromhex(unpack_once("0.5.0", tmp_path_factory).run("-c", program))).__getstate__()
    assert settings["retry"] == raftkv.Retry()
    assert settings["namespace"] == b"a/"


def test_pickles_load_with_all_their_fields(version: str, release: Release) -> None:
    pickled = json.loads(release.run(pickles.__file__))
    assert {"raftkv.KeyValue", "raftkv.Unavailable", "raftkv.recipes.Instance"} <= pickled.keys()
    promised = {name: old for name, old in pickled.items() if is_promised(version, name)}
    found = sorted(problem for name, old in promised.items() for problem in problems(name, old))
    assert not found, "\n".join(found)
