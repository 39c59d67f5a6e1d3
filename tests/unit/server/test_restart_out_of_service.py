"""A node whose data has been superseded serves nothing from the first moment of its next process."""

import asyncio
from dataclasses import replace


def test_a_superseded_node_is_out_of_service_before_its_first_tick(virtual):
    """The node has saved that its cluster now has another lineage. `start` returns before any callback has run."""

    async def restart():
        (member,) = await virtual.start(1)
        admission_check = member.node.health._admission_host.admission_check
        admission_check._save(replace(admission_check.lineage, is_superseded=True))
        await asyncio.sleep(1)
        await member.crash()
        member.start()
        return member.node.api.out_of_service

    assert virtual.run(restart()) == "another history"
