"""A Markdown extension for the manual's site, which turns each link to a file outside docs/ into plain text.

Such a link, for example to the changelog, works in a checkout. The site contains only docs/, so the link would lead
nowhere there. The text of such a link should be the file's path, so that a reader of the site can still find the file.
"""

from pathlib import Path
from xml.etree.ElementTree import Element

from markdown import Markdown
from markdown.extensions import Extension
from markdown.treeprocessors import Treeprocessor

ROOT = Path(__file__).parent.parent


def leaves_manual(target: str) -> bool:
    """Return whether a link's target is a file of the checkout outside docs/."""
    path = target.partition("#")[0].rpartition("../")[2]
    return target.startswith("../") and (ROOT / path).exists() and not (ROOT / "docs" / path).exists()


class Unlink(Treeprocessor):
    """Replaces each link that leaves the manual with its text."""

    def run(self, root: Element) -> None:
        for link in root.iter("a"):
            if leaves_manual(link.get("href", "")):
                link.tag = "span"
                link.attrib.clear()


class OutsideLinks(Extension):
    """The extension that mkdocs.yml loads."""

    def extendMarkdown(self, md: Markdown) -> None:
        # Links are parsed at priority 20, so they exist by the time that this step runs.
        md.treeprocessors.register(Unlink(md), "outside_links", 15)
