"""The replicated attributes of the members, which are their names and URLs."""

from __future__ import annotations

from raftkv._pb.state_pb2 import MemberAttributes
from raftkv.state.layout.keys import MEMBER_END, MEMBER_ID, MEMBER_PREFIX
from raftkv.state.results import RefusalCode
from raftkv.state.store import ReadableStore
from raftkv.state.writing.overlay import Overlay


class MemberRecords:
    """The attributes of all members, as one replica knows them. A `payload` is a serialized `MemberAttributes`."""

    def __init__(self, store: ReadableStore) -> None:
        self._payloads: dict[int, bytes] = {
            MEMBER_ID.unpack_from(key, len(MEMBER_PREFIX))[0]: value
            for key, value in store.iterate(MEMBER_PREFIX, MEMBER_END)
        }

    def serialized(self) -> list[tuple[int, bytes]]:
        """Return the id and the serialized attributes of each member, in the order of ids."""
        return sorted(self._payloads.items())

    def set(self, overlay: Overlay, payload: bytes) -> RefusalCode | None:
        """Replace the attributes of a member."""
        member_id = MemberAttributes.FromString(payload).id
        if not member_id:
            return RefusalCode.MALFORMED
        # Store the payload as received, because re-encoding could give different bytes in different protobuf versions.
        self._payloads[member_id] = payload
        overlay.pending[MEMBER_PREFIX + MEMBER_ID.pack(member_id)] = payload
        overlay.hash_input.append(b"member" + len(payload).to_bytes(4, "big") + payload)
        return None

    def remove(self, overlay: Overlay, payload: bytes) -> None:
        """Delete the attributes of a member."""
        member_id = MemberAttributes.FromString(payload).id
        self._payloads.pop(member_id, None)
        overlay.pending[MEMBER_PREFIX + MEMBER_ID.pack(member_id)] = None
        overlay.hash_input.append(b"member gone" + MEMBER_ID.pack(member_id))
