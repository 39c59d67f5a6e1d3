"""How long other callers wait while the leader counts a million keys."""

from __future__ import annotations

import asyncio
import sys
import time

from common import Report, make_cluster, make_parser, summary
from members import fill

from raftkv import AsyncClient
from raftkv.local.load import Load


async def main() -> int:
    """Run the benchmark; returns the exit code."""
    parser = make_parser(__doc__.partition("\n")[0])
    parser.add_argument("--keys", type=int, default=1_000_000, help="number of keys to count")
    parser.add_argument("--value-bytes", type=int, default=16, help="size of a value")
    parser.add_argument("--seconds", type=float, default=10.0, help="length of each phase")
    options = parser.parse_args()
    report = Report("counting", options)
    async with make_cluster("raftkv", options) as cluster, AsyncClient(cluster.endpoints, timeout=60) as client:
        await fill(client, options)
        await asyncio.sleep(options.seconds)  # LevelDB is still merging tables
        lost = 0
        for phase in ("calm", "counting"):
            count_s = []
            async with Load(client, prefix=f"{phase}/", readers=0) as load:
                end = time.monotonic() + options.seconds
                while phase == "counting" and (began := time.monotonic()) < end:
                    lost += options.keys - (await client.range("members/", prefix=True, count_only=True)).count
                    count_s.append(time.monotonic() - began)
                await asyncio.sleep(end - time.monotonic())
            lost += len((await load.verify(client)).lost)
            put_ms = summary([(done - sent) * 1000 for sent, done in load.writes])
            report.add(phase, {"put_ms": put_ms, "count_s": summary(count_s)})
            report.line(f"{phase}: {report.content[phase]}")
        report.add("lost", lost)
    return report.finish()


if __name__ == "__main__":
    sys.exit(asyncio.run(main()))
