"""The pages that a new user reads first, and the code blocks and anchors of a page."""

import re

from tests.support import ROOT

README, TUTORIAL = ROOT / "README.md", ROOT / "docs/start/tutorial.md"
BLOCK = re.compile(r"^(?:<!-- (.+) -->\n)?```(\w+)\n((?s:.*?))^```$", re.MULTILINE)
"""Its groups are the comment before the block, the language and the text."""


def anchors(page):
    """Return the names by which a link can lead to the headings of a page."""
    headings = re.findall(r"^#+ (.+)$", page.read_text(), re.MULTILINE)
    return {re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-") for heading in headings}
