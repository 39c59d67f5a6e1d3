"""Properties of `assign(lists, owners)`, which decides which worker should own which shard.

`lists` maps each live worker to the shards that it knows, and `owners` maps shards to their present workers, the oldest
ownership first. The result maps each known shard to a worker.
"""

from collections import Counter

from hypothesis import given
from hypothesis import strategies as st

from raftkv.recipes.coordination.shard_assignment import assign

SHARDS, WORKERS = st.sampled_from("abcdefghijklmnopq"), st.sampled_from("123456")
# The present owners include dead workers, and workers that do not know their shards.
OWNERS = st.dictionaries(SHARDS, WORKERS)


def lists(versions):
    """Return a strategy for the workers' lists of shards, with at most `versions` different lists among them."""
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
    # No worker has two shards more than a worker that knows all its shards.
    assert all(counts[a] - counts[b] <= 1 for a in lists for b in lists if lists[b] >= lists[a])
    # The order of the workers does not matter, and a completed assignment is stable.
    assert assign(dict(reversed(lists.items())), owners) == assigned
    assert assign(lists, assigned) == assigned


@given(lists(1), OWNERS)
def test_no_even_assignment_keeps_more_shards_in_place(lists, owners):
    [known] = set(lists.values())
    held = Counter(worker for shard, worker in owners.items() if shard in known and worker in lists)
    # An even assignment has these sizes. It keeps most if the busiest workers get the largest sizes.
    quotas = [len(range(place, len(known), len(lists))) for place in range(len(lists))]
    best = sum(map(min, quotas, sorted(held.values(), reverse=True), strict=False))
    assert len(assign(lists, owners).items() & owners.items()) == best


@given(lists(1), OWNERS, st.randoms())
def test_equal_workers_agree_whichever_moves_they_have_seen(lists, owners, random):
    assigned = assign(lists, owners)
    while move_one(owners, assigned, random):
        assert assign(lists, owners) == assigned


@given(lists(4), OWNERS, st.randoms())
def test_unequal_workers_settle(lists, owners, random):
    """If the assignment is computed anew after each move, no move is left within 40 rounds."""
    assert not all(move_one(owners, assign(lists, owners), random) for _ in range(40))


def test_the_result_is_the_same_in_every_version():
    """Workers of different releases must compute the same assignment, so this recorded result must never change."""
    old, new = frozenset("abcdef"), frozenset("abcdefg")
    assigned = assign({"1": old, "2": old, "3": new}, dict.fromkeys("fedcb", "2"))
    # The digits are the workers of the shards "a" to "g".
    assert "".join(worker for _, worker in sorted(assigned.items())) == "3112223"
