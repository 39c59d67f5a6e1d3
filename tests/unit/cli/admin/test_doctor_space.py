"""Doctor names what fills the quota, and the options that limit it.

A node reports its largest folders (key prefixes) in a `LargestResponse`, and `largest_lines` turns that into text.
"""

from __future__ import annotations

import pytest

from raftkv._pb.usage_pb2 import KeyUsage, LargestResponse
from raftkv.cli.admin.doctor_space import largest_lines
from raftkv.recipes import EventLog, PriorityQueue, Queue
from raftkv.recipes.workflows.saga.state import SagaKeys
from raftkv.state.layout.usage import LargestFolders


def test_each_line_leaves_out_the_others_and_names_stay_text():
    """A folder whose subfolder has its own line is called "The rest of". Backticks and control bytes are escaped."""
    folders = [KeyUsage(name=name, keys=1, current_bytes=2000) for name in (b"a/`b`\x1b/", b"a/", b"")]
    assert list(
        largest_lines(LargestResponse(total=KeyUsage(current_bytes=6000, history_bytes=9000), folders=folders))
    ) == [
        "History: 9.0 kB. Shorten --auto-compaction-retention to free it.",
        "Prefix a/\\x60b\\x60\\x1b/: 2.0 kB in 1 key.",
        "The rest of a/: 2.0 kB in 1 key.",
        "The rest of the top level: 2.0 kB in 1 key.",
    ]


@pytest.mark.parametrize(
    ("prefix_of", "advice"),
    [
        (lambda client: SagaKeys("app").states_prefix, "Saga(keep=...)"),
        (lambda client: EventLog(client, "app")._events_prefix, "event logs"),
        (lambda client: Queue(client, "app")._part.items, "items of a queue"),
        (lambda client: Queue(client, "app").dead_letters._part.items, "retry or remove them; see `raftkv queues`"),
        (
            lambda client: PriorityQueue(client, "app").dead_letters._part.items,
            "retry or remove them; see `raftkv queues`",
        ),
    ],
)
async def test_the_keys_of_recipes_are_recognized(virtual, prefix_of, advice):
    """A folder that holds the keys of a recipe gets advice for that recipe.

    Recipes keep their keys in hidden subfolders of their name. The node's counter, `LargestFolders`, gets one key under
    a real recipe's prefix, and its result goes to doctor.
    """
    # The recipes need a client, and the client needs the address of a member. The member is never started.
    virtual.add(number=1, founders=1)
    largest = LargestFolders()
    async with virtual.client() as client:
        largest.add(prefix_of(client) + b"1", 100)
    (folder,) = largest.finish()
    (hidden,) = folder.hidden
    (line,) = largest_lines(LargestResponse(folders=[KeyUsage(name=folder.prefix, hidden_folder=hidden)]))
    assert advice in line
