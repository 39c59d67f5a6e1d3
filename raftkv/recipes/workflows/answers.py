"""Finds the codec with which `once` stores a return value that the module `json` cannot encode, such as a dataclass."""

from __future__ import annotations

import contextlib
import inspect
import json
import types
import typing
import warnings
from collections.abc import Callable
from typing import Annotated, Any, Final, Literal

from raftkv.client import ConfigError, Json
from raftkv.recipes.support.codec import check_decodable

_PLAIN: Final = (str, int, float, list, tuple, dict, type(None))


def annotated_codec(function: Callable[..., object]) -> Json[Any] | None:
    """Return a codec for the function's return annotation, or None if the annotation is missing or unusable.

    Warn if the annotation names a class that cannot be stored, because a call would then fail after doing its work.

    Raises:
        ConfigError: the return type includes a pydantic model with a secret, which would be stored as asterisks.
    """
    annotation = _return_annotation(function)
    if annotation is Any:
        return None
    try:
        secretive = [model for model in check_decodable(annotation) if _has_secret(model)]
    except NameError:
        return None
    except TypeError as error:
        if _is_beyond_json(annotation):
            warn_of_unfit_codec(f"the function returns {annotation!r}: {error}")
        return None
    if secretive and _is_beyond_json(annotation):
        raise ConfigError("codec", f"{secretive[0].__name__} has a secret, which would be stored as asterisks")
    return None if secretive else Json(annotation)


def warn_of_unfit_codec(reason: str) -> None:
    """Issue a RuntimeWarning that the codec cannot store a type that the function may return.

    This is not an error, because the function may never actually return a value of that type.
    """
    text = f"raftkv once: {reason}. Such an answer is lost; pass another codec, such as `pickle`"
    warnings.warn(text, RuntimeWarning, stacklevel=2)


def _has_secret(model: Any) -> bool:
    try:
        return '"writeOnly": true' in json.dumps(model.model_json_schema(mode="serialization"), default=str)
    except RuntimeError:
        # pydantic cannot generate a JSON schema for this model.
        return False


def _return_annotation(function: Callable[..., object]) -> Any:
    """Return the function's evaluated return annotation, or Any if it is missing or cannot be evaluated.

    The annotations of the parameters are not evaluated, because they may use names that only type checkers know.
    """
    inner = inspect.unwrap(function)
    # If the function is a `functools.partial`, use the function that it wraps.
    inner = inspect.unwrap(getattr(inner, "func", inner))
    local_names = {}
    if code := getattr(inner, "__code__", None):
        for name, cell in zip(code.co_freevars, getattr(inner, "__closure__", None) or (), strict=False):
            # A captured variable that has no value yet raises ValueError.
            with contextlib.suppress(ValueError):
                local_names[name] = cell.cell_contents
    try:
        holder = types.SimpleNamespace(__annotations__={"return": inspect.signature(function).return_annotation})
        hints = typing.get_type_hints(holder, getattr(inner, "__globals__", {}), local_names, include_extras=True)
    except Exception:  # noqa: BLE001 - an annotation is any expression
        return Any
    return Any if hints["return"] is inspect.Signature.empty else hints["return"]


def _is_beyond_json(annotation: Any) -> bool:
    """Return whether the annotation names a concrete class whose instances the module `json` cannot encode."""
    origin = typing.get_origin(annotation)
    arguments = typing.get_args(annotation)
    if origin is Literal:
        return False
    if origin is Annotated:
        return _is_beyond_json(arguments[0])
    # For a union, return True only if `json` can encode none of its members other than None. If `json` can encode one
    # member, the annotated function might never return any of the others.
    if origin in (typing.Union, types.UnionType):
        return all(_is_beyond_json(part) for part in arguments if part is not type(None))
    kind = origin or annotation
    if isinstance(kind, type) and kind not in (object, Any, types.UnionType) and not issubclass(kind, _PLAIN):
        is_interface = inspect.isabstract(kind) or getattr(kind, "_is_protocol", False) or kind.__module__ == "numbers"
        if not is_interface:
            return True
    return any(map(_is_beyond_json, arguments))
