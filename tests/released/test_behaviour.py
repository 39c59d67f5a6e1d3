"""Each release's own examples, and its tests that use only the public API, pass with this checkout.

The tests run for each released `version`, whose files `extract` takes from git. `Suite` gives a *verdict* on each test
of a release: why it is `left_out` (or "" if it is chosen), whether one node suffices, and a `fingerprint` of its code.
A test or example that is the same in this checkout or in an earlier release runs only there. Tests with the mark
`system` are left out, because they take too long. expected_failures.toml lists what must fail, and with which text.
"""

from __future__ import annotations

import ast
import collections
import functools
import shutil
import subprocess
import sys
import tomllib
from collections.abc import Callable
from pathlib import Path
from xml.etree import ElementTree

import pytest

from raftkv.local import LocalCluster
from tests.released.selection import VIRTUAL, Suite, Verdict, essence_of
from tests.support import ROOT
from tests.support.commands import ISOLATED, environment
from tests.support.released import LAST, RELEASED, extract, public_names, unpack_once

pytestmark = [pytest.mark.full, pytest.mark.system, pytest.mark.integration, pytest.mark.timeout(2400)]

EXPECTED = tomllib.loads(Path(__file__).with_name("expected_failures.toml").read_text())["failure"]
# A tenth below the present counts: of the different functions that the rules choose, and of the cases that pass. Fewer
# cases are left to run for a new release, since at first its tests are those of this checkout.
MINIMUM = {"0.1.0": (59, 27), "0.2.0": (180, 124), "0.3.0": (220, 88)}
MINIMUM_OF_LATER_RELEASES = (288, 0)

# A single node cannot lose its leadership on a busy machine. Several need long timeouts, which are not for all tests:
# a lease lasts at least three election timeouts.
ONE_NODE = "--raftkv-nodes=1"
PATIENT_NODES = {"RAFTKV_HEARTBEAT_MS": "400", "RAFTKV_ELECTION_MS": "2000"}
# These start their own clusters, on free ports, and check their own results.
ARGUMENTS = {
    "stock": ("--nodes=3", "--sellers=4", "--stock=50", "--kills=1"),
    "orders": ("--nodes=3", "--kills=1"),
    "failover": (),
}


@pytest.fixture(scope="session")
def files_of(tmp_path_factory: pytest.TempPathFactory) -> Callable[[str], Path]:
    """Gives a folder with a release's tests and examples, and this checkout's package."""

    @functools.cache
    def files_of(version: str) -> Path:
        folder = tmp_path_factory.mktemp(f"tests-{version}-")
        extract(version, folder, "tests", "examples", "pyproject.toml")
        if version == "0.2.0":  # on a busy machine, a new client needs more than 0.1 s for its first claim
            hurried = folder / "tests/integration/workflows/test_once.py"
            call = 'once(other, key="id", timeout={})'
            hurried.write_text(hurried.read_text().replace(call.format(0.1), call.format(2)))
        # Two doubles of `commit` omit its public options. A queue's `get` passes `timeout`, so they must take it.
        for path in folder.glob("tests/integration/**/test_interrupted_calls.py"):
            text = path.read_text().replace("(branches: Any) ->", "(branches: Any, **options: Any) ->")
            path.write_text(text.replace("await commit(branches)", "await commit(branches, **options)"))
        (folder / "raftkv").symlink_to(ROOT / "raftkv")
        if (folder / VIRTUAL).exists():
            shutil.rmtree(folder / VIRTUAL)
            (folder / VIRTUAL).symlink_to(ROOT / VIRTUAL)
        return folder

    return files_of


@pytest.fixture(scope="session")
def verdicts_of(
    files_of: Callable[[str], Path], tmp_path_factory: pytest.TempPathFactory
) -> Callable[[str | None], dict[str, Verdict]]:
    """Gives the verdicts on a release's tests, and makes those ready to run. None stands for this checkout."""

    @functools.cache
    def verdicts_of(version: str | None) -> dict[str, Verdict]:
        names = public_names(unpack_once(version or LAST, tmp_path_factory))
        suite = Suite(files_of(version) if version else ROOT, {*names, *(each.rpartition(".")[0] for each in names)})
        if version:
            suite.remove_private_parts()
        return suite.verdicts()

    return verdicts_of


def run_tests(folder: Path, tests: list[str], report: Path, one_node: bool) -> dict[str, str]:
    """Return how each case has failed, or "" if it has passed. A new warning breaks no program, so it is no error."""
    if not tests:
        return {}
    options = ["-q", "-m", "not system", "-o", "filterwarnings=", "-o", "junit_family=xunit1", f"--junitxml={report}"]
    options += ["--tb=short", "--timeout=300", "--timeout-method=signal"]
    # PYTEST_ADDOPTS would also reach a program under test that runs pytest without raftkv's plugin.
    options += [ONE_NODE] if one_node else []
    variables = {} if one_node else PATIENT_NODES
    inherited = {name: value for name, value in environment().items() if not name.startswith("PYTEST_")}
    # The rules leave out fixed addresses. Should they miss one, nothing else listens in a network namespace of our own.
    done = subprocess.run(
        [*ISOLATED, sys.executable, "-m", "pytest", *options, *tests],
        cwd=folder,
        # Or eventlet imports httpx2, which today's tests need, and prints a traceback as it patches that.
        env=inherited | variables | {"EVENTLET_NO_GREENDNS": "yes"},
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        check=False,
    )
    endings = (pytest.ExitCode.OK, pytest.ExitCode.TESTS_FAILED, pytest.ExitCode.NO_TESTS_COLLECTED)
    assert done.returncode in endings, done.stdout + done.stderr
    assert report.exists(), done.stdout + done.stderr
    results: dict[str, str] = collections.defaultdict(str)  # a case that fails again at its teardown is there twice
    for case in ElementTree.parse(report).iter("testcase"):
        name = f"{case.get('classname', '').replace('.', '/')}.py::{case.get('name')}"
        results[name] += "".join(f"{each.tag}: {each.text}" for each in case if each.tag != "properties")
    return results


def surprises(version: str, results: dict[str, str]) -> list[str]:
    """Compare how the cases have ended with the list of expected failures."""
    expected = {case: each["with"] for each in EXPECTED for case in each.get(version, ())}
    found = [f"{case} is listed, but has not run" for case in expected.keys() - results.keys()]
    for case, failure in results.items():
        if case in expected and not failure:
            found.append(f"{case} is listed, but passes")
        elif failure and (case not in expected or expected[case] not in failure):
            found.append(f"{case}\n{failure}")
    return found


@pytest.mark.failover  # some of them are tests of failover, and `PATIENT_NODES` sets their timings
def test_the_tests_of_a_release_pass(
    version: str,
    files_of: Callable[[str], Path],
    verdicts_of: Callable[[str | None], dict[str, Verdict]],
    tmp_path: Path,
) -> None:
    """The chosen tests run in a pytest of their own. Exactly the listed ones fail, and enough are chosen and pass."""
    chosen_min, passed_min = MINIMUM.get(version, MINIMUM_OF_LATER_RELEASES)
    verdicts = verdicts_of(version)
    chosen = {test: verdict for test, verdict in verdicts.items() if not verdict.left_out}
    counts = collections.Counter(verdict.left_out or "chosen" for verdict in verdicts.values())
    assert len({verdict.fingerprint for verdict in chosen.values()}) >= chosen_min, counts

    others = [None, *RELEASED[: RELEASED.index(version)]]
    elsewhere = {verdict.fingerprint for other in others for verdict in verdicts_of(other).values()}
    results: dict[str, str] = {}
    for one_node in (True, False):
        tests = [
            test
            for test, verdict in chosen.items()
            if verdict.suits_one_node == one_node and verdict.fingerprint not in elsewhere
        ]
        results |= run_tests(files_of(version), tests, tmp_path / f"{one_node}.xml", one_node)

    passed = list(results.values()).count("")
    print(f"functions: {dict(counts)}; cases: {len(results)} run, {passed} passed")
    if found := surprises(version, results):
        pytest.fail("\n\n".join(found), pytrace=False)
    assert passed >= passed_min


def examples_in(folder: Path) -> dict[str, tuple[str, str]]:
    """The source of each example, and the last line of its output according to the tests beside it, if they say."""
    tests = [path.read_text() for path in folder.glob("tests/integration/**/test_*examples.py")]
    (test,) = [text for text in tests if "ON_A_CLUSTER = " in text]
    table = test.partition("ON_A_CLUSTER = ")[2].partition("\n}")[0]
    last_lines = ast.literal_eval(table + "}")
    return {
        path.stem: (essence_of(ast.parse(path.read_text())), last_lines.get(path.stem, ""))
        for path in sorted(folder.glob("examples/*.py"))
    }


def test_the_examples_of_a_release_work(version: str, files_of: Callable[[str], Path]) -> None:
    """Each example that has changed since its release exits cleanly on today's node, with the same last line."""
    folder = files_of(version)
    examples = examples_in(folder)
    assert len(examples) >= 10
    others = [ROOT, *map(files_of, RELEASED[: RELEASED.index(version)])]
    elsewhere = {example for other in others for example in examples_in(other).values()}
    with LocalCluster(1) as cluster:
        for name, (source, last_line) in examples.items():
            if (source, last_line) in elsewhere:
                continue
            done = subprocess.run(
                [sys.executable, f"examples/{name}.py", *(() if last_line else ARGUMENTS[name])],
                cwd=folder,
                env=environment(RAFTKV_ENDPOINTS=cluster.endpoints[0], PYTHONPATH=str(folder)),
                stdin=subprocess.DEVNULL,
                capture_output=True,
                text=True,
                timeout=400,
                check=False,
            )
            assert (done.returncode, "Traceback" in done.stderr) == (0, False), f"{name}: {done.stdout}{done.stderr}"
            assert last_line in ("", done.stdout.splitlines()[-1]), f"{name}: {done.stdout}"
