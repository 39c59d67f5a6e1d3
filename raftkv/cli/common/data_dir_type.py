"""The type of the option --data-dir."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import click


class DataDirType(click.Path):
    """A path that must not be empty, because an unset shell variable would then select the current folder."""

    def __init__(self) -> None:
        super().__init__(path_type=Path)

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        if value == "":
            self.fail("must not be empty; name a directory, or give '.' for the current one", param, ctx)
        return super().convert(value, param, ctx)
