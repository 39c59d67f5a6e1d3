"""The names of the keys that recipes use: `<name>/.<kind>/...`. `kind` stands for the recipe, for instance `queue`.

So `raftkv get --prefix NAME/` shows all recipe keys of one name. Because no name may have a part that begins with a
dot, two recipes never see each other's keys, even if one is named `a` and the other `a/b`.
"""

from __future__ import annotations

from uuid import UUID

from raftkv.client import AsyncClient, ConditionFailed, ConfigError, OutcomeUnknown
from raftkv.client.keys import Text, to_bytes

TRIES_MAX = 20  # how often a call is tried if its outcome is unknown and repeating it does no harm
ID_BYTES_MAX = 1024


def prefix_of(name: Text, kind: str) -> bytes:
    """The prefix `<name>/.<kind>/` of a recipe's keys.

    Raises:
        ConfigError: the name is empty, ends in "/", or has a part that begins with a dot.
    """
    name_bytes = to_bytes(name, "name")
    if not name_bytes.strip(b"/") or name_bytes.endswith(b"/"):
        raise ConfigError("name", f"{name_bytes!r} must not be empty, nor end in '/'")
    if name_bytes.startswith(b".") or b"/." in name_bytes:
        raise ConfigError("name", f"{name_bytes!r}: no part of it may begin with '.', such parts belong to the recipes")
    return name_bytes + b"/." + kind.encode() + b"/"


def id_text(id: object, parameter: str) -> str:
    """The id of a request or a saga, as the end of a key. Raises ConfigError, which names `parameter`."""
    # Not `str` of anything: all requests whose id is None by mistake would get the first one's answer.
    if not isinstance(id, (str, int, UUID)) or isinstance(id, bool):
        raise ConfigError(parameter, f"an id is a str, an int or a UUID, not {type(id).__name__}")
    size = len(to_bytes(str(id), parameter))
    if not 1 <= size <= ID_BYTES_MAX:
        raise ConfigError(parameter, f"an id has 1 to {ID_BYTES_MAX} bytes, not {size}")
    return str(id)


async def check_same_number(client: AsyncClient, key: bytes, number: int, parameter: str) -> None:
    """Check that all processes use the same number. The first process writes its number to `key`.

    Args:
        number: what the processes must agree on, for instance how many permits a semaphore has.
        parameter: the argument in which the user gave `number`.
    Raises:
        ConfigError: the key holds another number. The error names `parameter`.
    """
    for attempt in range(TRIES_MAX):
        try:
            await client.put(key, str(number), if_absent=True)
        except ConditionFailed as error:
            stored = error.current
            if stored is not None and stored.value != b"%d" % number:
                text = f"{number} was given, but others use {stored.value!r}; delete {key!r} to change it"
                raise ConfigError(parameter, text) from None
        except OutcomeUnknown:
            if attempt == TRIES_MAX - 1:
                raise
            continue  # the next attempt finds our number, or a different one
        return


def check_count(parameter: str, value: object, maximum: int) -> int:
    """Raise ConfigError, which names `parameter`, unless `value` is a whole number from 1 to `maximum`."""
    if not isinstance(value, int) or isinstance(value, bool) or not 1 <= value <= maximum:
        raise ConfigError(parameter, f"{value!r} is not a whole number from 1 to {maximum}")
    return value
