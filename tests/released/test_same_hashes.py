"""Replicas of the last release and of today's code reach the same state from the same log, as a mixed cluster must.

The logs begin with the users, leases and sessions that `restricted` creates, and go on with random commands. The
program `replay.py` applies them with either version's code. For each entry, it prints one line with the rolling hash, a
digest of the whole store, and the results.
"""

import pickle
from pathlib import Path

import pytest

from raftkv._pb.maintenance_pb2 import NOSPACE, AlarmRequest
from raftkv.common.lock_keys import join_txn
from raftkv.state.commands import Group, encode_batch
from raftkv.state.records.auth import IDENTITY, NODE_IDENTITY
from tests.support.released import LAST, TODAY, unpack_once
from tests.unit.state.driver import KINDS, AsUser, command
from tests.unit.state.ops import LEASES, Chooser, Ops
from tests.unit.state.random_txns import KEYS, restricted, restricted_command
from tests.unit.state.rights import change

REFUSALS = "PERMISSION_DENIED INVALID_AUTH_TOKEN USER_NAME_EMPTY SESSION_EXPIRED KEYS_QUOTA LEASE_EXISTS MALFORMED"


def any_command(choose, kv):
    """Return a random command: an alarm, a transaction under rights and quotas, a lock's request, or any other.

    Most are made as some user, and a few are cut off.
    """
    machine, ops = kv.machine, Ops(choose)
    ops.keys, ops.revision = KEYS, machine.revision
    if choose.chance(20 if machine.alarms.active else 2):
        action = AlarmRequest.DEACTIVATE if machine.alarms.active else AlarmRequest.ACTIVATE
        return command(AsUser(NODE_IDENTITY, AlarmRequest(action=action, memberID=1, alarm=NOSPACE)))
    if machine.sessions and choose.chance(35):
        return restricted_command(choose, kv)
    request = ops.any_request(kv.term, list(machine.sessions))
    # A read is not a command, so a request for a lock takes its place.
    if type(request) not in KINDS or choose.chance(10):
        request = join_txn(choose.pick((b"d/x", b"d/y")), choose.pick(LEASES), b"owner", if_free=choose.chance(50))
    if choose.chance(90 if machine.auth.enabled else 20):
        user = choose.pick(list(machine.auth.users.values()))
        request = AsUser(IDENTITY.pack(user.id, machine.auth.revision), request)
    seq, kind, payload = command(request)
    return seq, kind, payload[:-1] if choose.chance(3) else payload


def random_log(seed):
    """Return the encoded entries of a random log. In every third log, authentication is turned off at first."""
    choose, kv = Chooser(seed), restricted()
    if seed % 3 == 0:
        kv.apply(change(disable={}))
    log = [encode_batch(groups) for _, _, groups in kv.entries]
    for _ in range(60):
        groups = [Group(1, 1, tuple(any_command(choose, kv) for _ in range(choose.number(1, 8))))]
        log.append(encode_batch(groups))
        kv.machine.apply(len(log), kv.term, groups)
    return log


@pytest.mark.slow
@pytest.mark.parametrize("logs", [10, pytest.param(100, marks=pytest.mark.full)])
def test_the_same_hashes_records_and_results_with_users_sessions_and_quotas(logs, tmp_path, tmp_path_factory):
    file, program = tmp_path / "logs", Path(__file__).with_name("replay.py")
    file.write_bytes(pickle.dumps([random_log(seed) for seed in range(logs)]))
    theirs, ours = (version.run(program, file) for version in (unpack_once(LAST, tmp_path_factory), TODAY))
    for their_entry, our_entry in zip(theirs.splitlines(), ours.splitlines(), strict=True):
        assert our_entry == their_entry
    # The logs have provoked each of these refusals, so the versions agree on those too.
    assert not [code for code in REFUSALS.split() if code not in ours]
