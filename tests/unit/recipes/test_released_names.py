"""Programs and pickles of earlier releases still find the recipes under their former module names.

For example, `raftkv.recipes.queue` is an alias of today's `raftkv.recipes.coordination.queue`.
"""

from __future__ import annotations

import pickle
import subprocess
import sys

from raftkv import recipes

PROGRAM = """
import raftkv.recipes.queue
from raftkv.recipes.saga.steps import Step
from raftkv.recipes import Item, cache
assert raftkv.recipes.queue.Item is Item and raftkv.recipes.saga.steps.Step is Step and cache.Cache
"""


def test_imports_by_the_old_names():
    subprocess.run([sys.executable, "-c", PROGRAM], check=True)


def test_pickles_with_the_old_names():
    for module, name in (("event_log", "LogEvent"), ("registry", "Instance"), ("saga.state", "SagaState")):
        # This is a pickle that consists only of a reference to the class `name` in the former module.
        assert pickle.loads(f"craftkv.recipes.{module}\n{name}\n.".encode()) is getattr(recipes, name)
