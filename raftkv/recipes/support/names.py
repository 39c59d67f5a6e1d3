"""Key naming and argument validation for the *recipes*: distributed queues, semaphores and the like.

Recipe keys have the form `<name>/.<kind>/...`, where the user chooses `name`, and `kind` is a word such as `queue`.
`raftkv get --prefix NAME/` therefore lists the keys of all recipes called NAME. No path segment of a name may begin
with a dot. A name can therefore never imitate the `.<kind>` segment. So recipes with different names never share a key,
even if one name extends the other, like `a` and `a/b`.
"""

from __future__ import annotations

from collections.abc import Callable
from uuid import UUID

from raftkv.client import AsyncClient, ConditionFailed, ConfigError, OutcomeUnknown, Text
from raftkv.client.for_recipes import to_bytes

# The maximum number of attempts of an idempotent write whose outcome remains unknown.
WRITE_ATTEMPTS_MAX = 20
ID_BYTES_MAX = 1024


class Named:
    """A recipe that shows its name in its repr."""

    _name: Text

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self._name!r}>"


def recipe_key_prefix(name: Text, kind: str) -> bytes:
    """Return the prefix `<name>/.<kind>/` of a recipe's keys.

    Raises:
        ConfigError: the name is empty, ends in "/", or has a segment that begins with a dot.
    """
    name_bytes = to_bytes(name, "name")
    if not name_bytes.strip(b"/") or name_bytes.endswith(b"/"):
        raise ConfigError("name", f"{name_bytes!r} must not be empty or end in '/'")
    if name_bytes.startswith(b".") or b"/." in name_bytes:
        raise ConfigError("name", f"{name_bytes!r} has a segment starting with '.', which is reserved for recipes")
    return name_bytes + b"/." + kind.encode() + b"/"


def id_as_text(id: object, parameter: str) -> str:
    """Return an id that the user has chosen, such as an idempotency key, as text for use in a recipe's key.

    Raises:
        ConfigError: the id is invalid. The error uses `parameter` as the argument's name.
    """
    # An accidental None must not become the id "None". Unrelated operations would then share one stored result.
    if not isinstance(id, (str, int, UUID)) or isinstance(id, bool):
        raise ConfigError(parameter, f"an id must be a str, an int or a UUID, not {type(id).__name__}")
    size = len(to_bytes(str(id), parameter))
    if not 1 <= size <= ID_BYTES_MAX:
        raise ConfigError(parameter, f"an id must be 1 to {ID_BYTES_MAX} bytes long, not {size}")
    return str(id)


def quoted(key: bytes) -> str:
    """Return a Python literal for `key`, which a user can paste into a call."""
    try:
        return repr(key.decode())
    except UnicodeDecodeError:
        return repr(key)


async def store_or_check_setting(
    client: AsyncClient,
    key: bytes,
    number: int,
    parameter: str,
    *,
    allow_change: bool | None = None,
    before_retry: Callable[[], None] | None = None,
) -> None:
    """Check that all processes use the same value for a numeric setting. The first process stores it in `key`.

    Args:
        number: what the processes must agree on, for example how many permits a semaphore has.
        parameter: the name of the argument that supplied `number`.
        allow_change: whether another stored number is accepted; None if the recipe has no such option.
        before_retry: called after an attempt with an unknown outcome. It can end the retries by raising an error.
    Raises:
        ConfigError: the key holds a different number. The error names `parameter`.
    """
    for attempt in range(WRITE_ATTEMPTS_MAX):
        try:
            await client.put(key, str(number), if_absent=True, guards=())
        except ConditionFailed as error:
            stored_item = error.current
            if stored_item is not None and stored_item.value != b"%d" % number and not allow_change:
                name = quoted(key.partition(b"/.")[0])
                stored = stored_item.value.decode() if stored_item.value.isdigit() else repr(stored_item.value)
                text = f"{name} was created with {parameter}={stored}, not {number}. "
                if allow_change is not None:
                    text += f"Pass allow_change=True to use {number}. "
                text += f"To change the stored value, delete the key {quoted(key)} while {name} is not in use."
                raise ConfigError(parameter, text) from None
        except OutcomeUnknown:
            if attempt == WRITE_ATTEMPTS_MAX - 1:
                raise
            if before_retry is not None:
                before_retry()
            # Retrying is safe. If this put succeeded, the retry finds our own number.
            continue
        return


def check_count(parameter: str, value: object, maximum: int) -> int:
    """Return `value` if it is an integer from 1 to `maximum`. Otherwise raise a ConfigError for `parameter`."""
    if not isinstance(value, int) or isinstance(value, bool) or not 1 <= value <= maximum:
        raise ConfigError(parameter, f"{value!r} is not a whole number from 1 to {maximum}")
    return value
