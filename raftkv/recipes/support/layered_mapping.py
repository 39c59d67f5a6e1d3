"""`LayeredMapping`: an unchanging copy of a dict, from which the copy after the next change is cheap to make.

A copy consists of a *base*, which successive copies share, and a small *layer* of the changes since the base was made.
Each change copies only the layer. When the layer outgrows the square root of the dict's size, the next copy gets a new
base. With 10,000 keys, a change therefore copies about 150 entries on average.
"""

from __future__ import annotations

from collections.abc import Collection, ItemsView, Iterator, Mapping, ValuesView
from functools import cached_property
from typing import Final


class LayeredMapping[K, V](Mapping[K, V]):
    """A read-only mapping whose values are never None. Any thread may read it."""

    def __init__(self, base: Mapping[K, V], layer: Mapping[K, V | None] | None = None) -> None:
        """
        Args:
            base: the entries, which nothing may change afterwards.
            layer: the entries that replace those of `base`. None stands for a deleted key.
        """
        self._base: Final = base
        self._layer: Final = layer or {}

    def after_change(self, current: Mapping[K, V], changed_keys: Collection[K]) -> LayeredMapping[K, V]:
        """Return a copy of `current`, which must differ from this mapping only in `changed_keys`."""
        if (len(self._layer) + len(changed_keys)) ** 2 >= len(current):
            return LayeredMapping(dict(current))
        return LayeredMapping(self._base, {**self._layer, **{key: current.get(key) for key in changed_keys}})

    def __getitem__(self, key: K) -> V:
        value = self._layer[key] if key in self._layer else self._base[key]
        if value is None:
            raise KeyError(key)
        return value

    def __len__(self) -> int:
        return len(self._base) + sum((value is not None) - (key in self._base) for key, value in self._layer.items())

    def __iter__(self) -> Iterator[K]:
        return iter(self._merged)

    def items(self) -> ItemsView[K, V]:
        return self._merged.items()

    def values(self) -> ValuesView[V]:
        return self._merged.values()

    def __repr__(self) -> str:
        return repr(self._merged)

    def __reduce__(self) -> tuple[type[dict[K, V]], tuple[Mapping[K, V]]]:
        # A pickle holds a plain dict, so that stored data does not depend on this class.
        return dict, (self._merged,)

    @cached_property
    def _merged(self) -> Mapping[K, V]:
        if not self._layer:
            return self._base
        merged = dict(self._base)
        for key, value in self._layer.items():
            if value is None:
                merged.pop(key, None)
            else:
                merged[key] = value
        return merged
