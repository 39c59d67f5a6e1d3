"""Stored pickles still find the recipes under their former module names.

For example, `raftkv.recipes.queue` is an alias of today's `raftkv.recipes.coordination.queue`.
"""

from __future__ import annotations

import pickle
import subprocess
import sys

from raftkv import recipes


def test_a_pickle_with_an_old_name_loads_in_a_process_that_has_not_imported_the_recipes():
    program = r"import pickle; assert pickle.loads(b'craftkv.recipes.saga.steps\nStep\n.').__name__ == 'Step'"
    subprocess.run([sys.executable, "-c", program], check=True)


def test_pickles_with_the_old_names():
    for module, name in (("event_log", "LogEvent"), ("registry", "Instance"), ("saga.state", "SagaState")):
        # This is a pickle that consists only of a reference to the class `name` in the former module.
        assert pickle.loads(f"craftkv.recipes.{module}\n{name}\n.".encode()) is getattr(recipes, name)
