"""The kit that tests and benchmarks share.

waiting     `until` and `eventually` wait for a state, instead of sleeping
virtual     the fixture `virtual`: real nodes and the SDK in virtual time, without processes
clusters    a cluster of raftkv or etcd, and etcdctl
nodes       single nodes with chosen flags
commands    runs `raftkv`, in the test's own process unless the process is the subject
proxies     disturbs a connection
load        puts a cluster under load
ports       `own_port` leaves a port without a listener; another process could get one from `bind(0)`
mutants     shows that a check can fail

To copy an open database, use `image` from tests/unit/storage/stores.py, since LevelDB deletes files at any time. To
start a server from conda-forge, use `running_server` from tests/compat/servers.py, and turn off its update checks and
telemetry: tests use only loopback.
"""

from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
"""The checkout."""
