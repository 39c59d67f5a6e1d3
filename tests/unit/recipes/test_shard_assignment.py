"""Properties of the assignment of shards."""

from collections import Counter

from hypothesis import given
from hypothesis import strategies as st

from raftkv.recipes.coordination.shard_assignment import assign

SHARDS, WORKERS = st.sampled_from("abcdefghijklmnopq"), st.sampled_from("123456")
OWNERS = st.dictionaries(SHARDS, WORKERS)  # with dead workers, and shards that their owners do not know


def lists(versions):
    some = st.lists(st.frozensets(SHARDS, min_size=3), min_size=1, max_size=versions)
    return some.flatmap(lambda known: st.dictionaries(WORKERS, st.sampled_from(known), min_size=1))


def move_one(owners, assigned, random):
    """Carry out one of the moves, and return whether there was any."""
    if moves := sorted(assigned.items() - owners.items()):
        shard, worker = random.choice(moves)
        owners.pop(shard, None)
        owners[shard] = worker
    return bool(moves)


@given(lists(4), OWNERS)
def test_each_shard_goes_to_a_worker_that_knows_it_and_equals_get_equal_counts(lists, owners):
    assigned = assign(lists, owners)
    counts = Counter(assigned.values())
    assert assigned.keys() == frozenset().union(*lists.values())
    assert all(shard in lists[worker] for shard, worker in assigned.items())
    assert all(counts[a] - counts[b] <= 1 for a in lists for b in lists if lists[b] >= lists[a])
    assert assign(dict(reversed(lists.items())), owners) == assigned == assign(lists, assigned)


@given(lists(1), OWNERS)
def test_no_even_assignment_keeps_more_shards_in_place(lists, owners):
    [known] = set(lists.values())
    held = Counter(worker for shard, worker in owners.items() if shard in known and worker in lists)
    quotas = [len(range(place, len(known), len(lists))) for place in range(len(lists))]
    best = sum(map(min, quotas, sorted(held.values(), reverse=True)))
    assert len(assign(lists, owners).items() & owners.items()) == best


@given(lists(1), OWNERS, st.randoms())
def test_equal_workers_agree_whichever_moves_they_have_seen(lists, owners, random):
    assigned = assign(lists, owners)
    while move_one(owners, assigned, random):
        assert assign(lists, owners) == assigned


@given(lists(4), OWNERS, st.randoms())
def test_unequal_workers_settle(lists, owners, random):
    assert not all(move_one(owners, assign(lists, owners), random) for _ in range(40))


def test_the_result_is_the_same_in_every_version():
    old, new = frozenset("abcdef"), frozenset("abcdefg")
    assigned = assign({"1": old, "2": old, "3": new}, dict.fromkeys("fedcb", "2"))
    assert "".join(worker for _, worker in sorted(assigned.items())) == "3112223"
