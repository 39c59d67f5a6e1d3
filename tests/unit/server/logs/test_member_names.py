"""Log lines and errors show a member's name beside its hexadecimal ID."""

from __future__ import annotations

from raftkv.raft.types import ids_text
from raftkv.server.logs.member_names import MemberNames, with_names

A, B = 0xDE1C025837E7E2A8, 0x8CD414431620D2C4


class Members(dict[int, str]):
    def name_of(self, member: int) -> str:
        return self.get(member, "")


def test_a_removed_member_keeps_its_name_and_an_unknown_one_gets_none() -> None:
    """The log processor fills in `name` for the line's `peer`, once it has a source of names. B is no member."""
    processor = MemberNames()
    members = Members({A: "n1"})
    line = {"peer": f"{A:x}", "name": "", "leader": f"{B:x}", "target": "not an id"}
    assert processor(None, "info", line) == line
    processor.use(members.name_of)
    assert processor(None, "info", line) == {**line, "name": "n1"}
    del members[A]
    assert processor(None, "info", line) == {**line, "name": "n1"}


def test_an_error_names_the_members_that_it_lists() -> None:
    assert with_names(f"{ids_text([A, B])} lag", {A: "n1", B: ""}) == f"[n1 ({A:x}), {B:x}] lag"
