"""No procedure of the manual goes on after a failed step, even if a whole block is pasted into a shell."""

import re

import pytest

from tests.support import ROOT

PAGES = [*sorted(ROOT.glob("docs/operate/*.md")), *sorted(ROOT.glob("cluster/**/README.md"))]
# The beginnings of blocks that list separate commands, and no steps.
NO_PROCEDURES = ("raftkv cluster up -n 3",)


@pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(ROOT)))
def test_each_block_stops_at_its_first_failure(page):
    """In each shell block, every line but the last ends with &&, or the block is a subshell with `set -e`."""
    for kind, block in re.findall(r"(?s)```(console|sh)\n(.*?)```", page.read_text()):
        text = block.removeprefix("$ ")
        if text.startswith(NO_PROCEDURES):
            continue
        assert "\n$ " not in text, "join the commands with &&"
        # The content of a here-document is not a step.
        text = re.sub(r"(?s)(<<'?END[^\n]*)\n.*?\nEND", r"\1", text)
        if kind == "console":
            # In a console block, the first line without indentation begins the output.
            text = re.split(r"\n(?! )", text)[0]
        if text.startswith("(\n    set -e\n"):
            continue
        *steps, _ = (re.sub(r"\s+# .*", "", line) for line in text.replace("\\\n", "").strip().splitlines())
        assert [step for step in steps if not step.endswith("&&")] == []
