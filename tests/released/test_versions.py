"""docs/releases.toml agrees with the code, the changelog and the manual, and a new format needs a new version.

`VERSIONS` is that file's content: the commit and the stored formats of each version, oldest first. `RELEASED` lists the
versions that have a commit. The program `formats.py` reports the formats that a version's code really has, and the
version number that it `prints`. The fixtures `version` and `release` give each released version and its code.
"""

from __future__ import annotations

import itertools
import json
import re

import pytest

import raftkv
from tests.released import formats
from tests.support import ROOT
from tests.support.released import RELEASED, VERSIONS, Release


def test_the_newest_version_is_the_one_of_this_checkout() -> None:
    numbers = [tuple(map(int, version.split("."))) for version in VERSIONS]
    assert numbers == sorted(numbers)
    assert list(VERSIONS)[-1] == raftkv.__version__


def test_every_version_but_the_newest_has_a_commit() -> None:
    assert RELEASED in (list(VERSIONS), list(VERSIONS)[:-1])
    assert all(re.fullmatch(r"[0-9a-f]{40}", VERSIONS[version]["commit"]) for version in RELEASED)


def test_this_checkout_has_the_formats_of_its_version() -> None:
    remedy = "add a new version to" if raftkv.__version__ in RELEASED else f"list it for {raftkv.__version__} in"
    listed = VERSIONS[raftkv.__version__]["formats"]
    assert formats.formats() == listed, f"a stored format or feature level has changed: {remedy} docs/releases.toml"


@pytest.mark.slow
def test_a_release_has_the_formats_that_are_listed_for_it(version: str, release: Release) -> None:
    """Otherwise a new format could be added to the table of a released version."""
    listed = VERSIONS[version]
    found = json.loads(release.run(formats.__file__))
    assert found == {"prints": listed.get("prints", version), "formats": listed["formats"]}


def test_no_version_drops_a_format() -> None:
    for older, newer in itertools.pairwise(facts["formats"] for facts in VERSIONS.values()):
        # Nodes never store this hash's format; they only compare hashes of the same one.
        kinds = older.keys() - {"replica_hash"}
        assert not [kind for kind in kinds if not set(older[kind]) <= set(newer.get(kind, ()))]


def test_the_changelog_begins_with_the_upgrade_notes_of_this_version_and_has_those_of_the_last_release() -> None:
    first_lines = dict(re.findall(r"^## (.+)\n+(.*)", (ROOT / "CHANGELOG.md").read_text(), re.MULTILINE))
    newest = raftkv.__version__ if raftkv.__version__ in RELEASED else f"{raftkv.__version__} (unreleased)"
    assert next(iter(first_lines)) == newest
    assert first_lines[newest] == "### Upgrade notes"
    assert first_lines[RELEASED[-1]] == "### Upgrade notes"


@pytest.mark.parametrize(("data", "kind"), [("Log", "log"), ("State", "state"), ("Commands", "commands")])
def test_the_manual_names_the_first_version_of_each_format(data: str, kind: str) -> None:
    page = (ROOT / "docs" / "internals" / "storage.md").read_text()
    since = {str(each): version for version in reversed(VERSIONS) for each in VERSIONS[version]["formats"][kind]}
    assert dict(re.findall(rf"^\| {data} \| (\d+) \|.*\| ([\d.]+) \|$", page, re.MULTILINE)) == since
