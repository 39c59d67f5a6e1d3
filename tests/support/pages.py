"""The pages that a new user reads first, and the code blocks of a page."""

import re

from tests.support import ROOT

README, TUTORIAL = ROOT / "README.md", ROOT / "docs/start/tutorial.md"
BLOCK = re.compile(r"^(?:<!-- (.+) -->\n)?```(\w+)\n((?s:.*?))^```$", re.MULTILINE)
"""Its groups are the comment before the block, the language and the text."""
