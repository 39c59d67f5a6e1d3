"""Pickles and programs of earlier releases name the modules of recipes as they were then."""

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
        assert pickle.loads(f"craftkv.recipes.{module}\n{name}\n.".encode()) is getattr(recipes, name)
