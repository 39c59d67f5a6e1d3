"""Packs a story and the page's own player into one HTML file, which needs neither a server nor a network."""

from __future__ import annotations

import base64
import html
import json
import posixpath
import re

from raftkv.dashboard.failover import Story
from raftkv.dashboard.server import STATIC

_IMPORT = re.compile(r'from ?"(\.[^"]+)"')
_FONT = "vendor/inter.woff2"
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
    """The text of the file."""
    modules: dict[str, str] = {}
    _add_module("saved.js", modules)
    styles = "".join(path.read_text("utf-8") for path in sorted(STATIC.glob("styles/*.css")))
    return _PAGE.format(
        title=html.escape(story["title"]),
        story=json.dumps(story).replace("<", "\\u003c"),  # a node's name must not end the element
        styles=styles.replace(f"../{_FONT}", _data_url("font/woff2", (STATIC / _FONT).read_bytes())),
        imports=json.dumps({"imports": modules}),
        licences=html.escape((STATIC / "vendor/LICENSES.txt").read_text("utf-8")),
    )


def _add_module(name: str, modules: dict[str, str]) -> None:
    """Add a module and all that it imports to an import map. A data URL has no folder, so paths become names."""

    def by_name(found: re.Match[str]) -> str:
        imported = posixpath.normpath(posixpath.join(posixpath.dirname(name), found[1]))
        _add_module(imported, modules)
        return f'from "{imported}"'

    if name not in modules:
        source = _IMPORT.sub(by_name, (STATIC / name).read_text("utf-8"))
        modules[name] = _data_url("text/javascript", source.encode())


def _data_url(media_type: str, data: bytes) -> str:
    return f"data:{media_type};base64,{base64.b64encode(data).decode()}"
