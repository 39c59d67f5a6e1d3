"""Three trips need a seat and a hotel. One works, one is undone, and one needs a person, who has it undone.

This example uses the blocking client and recipes.
Needs a cluster: RAFTKV_ENDPOINTS says where, else 127.0.0.1:2379 (`raftkv cluster up`).
"""

from __future__ import annotations

import uuid
from functools import partial

from raftkv import Client, Key, Put
from raftkv.recipes.blocking import NeedsPerson, Saga, Step, StepAttempt, StepRefused

SEATS = "examples/trip-seats"


def change_seats(amount: int, step: StepAttempt) -> None:
    seats = client.get(SEATS)
    assert seats is not None
    step.require(Key(SEATS).mod_revision == seats.mod_revision)  # otherwise, this function runs again
    step.write(Put(SEATS, str(int(seats.text) + amount)))  # exactly once


def hotel(step: StepAttempt) -> None:
    if step.data == "Venice":
        raise StepRefused("no room")
    if step.data == "Atlantis":
        raise NeedsPerson("unknown city")


with Client() as client:
    client.put(SEATS, "10")
    seat = Step(partial(change_seats, -1), partial(change_seats, +1), name="seat", external=False)
    trips = Saga(client, "examples/trips", [seat, Step(hotel)], keep=3600)
    booked = 0
    for city in ("Oslo", "Venice", "Atlantis"):
        trip = trips.run(uuid.uuid4(), city)
        if trip in trips.stuck():
            trips.resolve(trip.id, "compensate", note="asked the customer")
            trip = trips.run(trip.id)  # a service leaves this to `trips.work()`
        print(f"{city}: {trip.status} ({', '.join(f'{entry.step} {entry.event}' for entry in trip.history)})")
        booked += trip.status == "completed"
    left = client.get(SEATS)
    assert left is not None
    print(f"{booked} of 3 trips booked, {left.text} of 10 seats left")
