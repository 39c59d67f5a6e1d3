"""The type of the option --data-dir."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import click


class DataDirType(click.Path):
    """A path that must not be empty, because an unset shell variable would then select the current folder.

    Earlier versions accepted an empty path, so it remains valid if the current folder already holds a node's data.
    """

    def __init__(self) -> None:
        super().__init__(path_type=Path)

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        if value == "":
            from raftkv.common.node_files import is_used_by_node

            if not is_used_by_node(Path()):
                self.fail("must not be empty; name a directory, or give '.' for the current one", param, ctx)
        return super().convert(value, param, ctx)
