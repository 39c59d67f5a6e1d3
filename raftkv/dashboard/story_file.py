"""Packs a recorded failover (a *story*) and the JavaScript that replays it into one offline HTML file."""

from __future__ import annotations

import base64
import html
import json
import posixpath
import re

from raftkv.dashboard.failover import Story
from raftkv.dashboard.server import STATIC_DIRECTORY

_RELATIVE_IMPORT = re.compile(r'from ?"(\.[^"]+)"')
_FONT = "vendor/inter.woff2"
# saved.js is the JavaScript module that replays the story.
_PAGE = """<!doctype html>
<html lang="en">
<meta charset="utf-8">
<meta name="viewport" content="width=device-width, initial-scale=1">
<title>raftkv: {title}</title>
<script type="application/json" id="story">{story}</script>
<style>{styles}</style>
<script type="importmap">{imports}</script>
<script type="module">import "saved.js";</script>
<div id="app"></div>
<pre hidden>{licences}</pre>
</html>
"""


def story_file(story: Story) -> str:
    """Return the contents of the HTML file."""
    modules: dict[str, str] = {}
    _add_module("saved.js", modules)  # the page's entry point
    styles = "".join(path.read_text("utf-8") for path in sorted(STATIC_DIRECTORY.glob("styles/*.css")))
    return _PAGE.format(
        title=html.escape(story["title"]),
        # Escape "<", because a node's name could contain "</script>".
        story=json.dumps(story).replace("<", "\\u003c"),
        styles=styles.replace(f"../{_FONT}", _data_url("font/woff2", (STATIC_DIRECTORY / _FONT).read_bytes())),
        imports=json.dumps({"imports": modules}),
        licences=html.escape((STATIC_DIRECTORY / "vendor/LICENSES.txt").read_text("utf-8")),
    )


def _add_module(name: str, modules: dict[str, str]) -> None:
    """Add a module and its dependencies to the import map `modules`, as data URLs.

    `name` is the module's path within `STATIC_DIRECTORY`, and also its name in the import map. Relative imports do not
    work in a data URL, so they are rewritten to such names.
    """

    def rewrite_import(match: re.Match[str]) -> str:
        imported = posixpath.normpath(posixpath.join(posixpath.dirname(name), match[1]))
        _add_module(imported, modules)
        return f'from "{imported}"'

    if name not in modules:
        source = _RELATIVE_IMPORT.sub(rewrite_import, (STATIC_DIRECTORY / name).read_text("utf-8"))
        modules[name] = _data_url("text/javascript", source.encode())


def _data_url(media_type: str, data: bytes) -> str:
    return f"data:{media_type};base64,{base64.b64encode(data).decode()}"
