"""`LightStream`: a cheap stand-in for the stream object of h2, the HTTP/2 library.

A server uses the stand-in as long as a gRPC call follows this sequence of frames:

    client:  HEADERS, DATA ..., DATA with END_STREAM      (and WINDOW_UPDATE at any time)
    server:  HEADERS, DATA, HEADERS with END_STREAM       (all at once, after the request is complete)

Creating h2's stream object and passing these frames through its state machine costs more than serving a small request.
If a call departs from this sequence, the connection replaces the stand-in with a real stream in the same state.
So h2 still handles every unusual case, such as a reset, a streamed response or an unexpected frame.
"""

from __future__ import annotations

from h2.connection import H2Connection
from h2.stream import H2Stream, StreamInputs


class LightStream:
    """An open stream whose request headers have arrived, and on which the server has sent nothing yet.

    h2 sometimes iterates over all streams, for example to apply new settings. Those loops use the attributes `open`,
    `closed`, `max_outbound_frame_size` and `outbound_flow_control_window`, so this class has them too.
    """

    __slots__ = ("is_request_complete", "max_outbound_frame_size", "outbound_flow_control_window")

    open = True
    closed = False
    closed_by = None

    def __init__(self, window_bytes: int) -> None:
        self.outbound_flow_control_window = window_bytes
        self.is_request_complete = False  # whether END_STREAM has arrived

    def to_h2_stream(self, connection: H2Connection, stream_id: int) -> H2Stream:
        """Return a real stream in the same state."""
        stream = H2Stream(
            stream_id,
            config=connection.config,
            inbound_window_size=connection.local_settings.initial_window_size,
            outbound_window_size=self.outbound_flow_control_window,
        )
        stream.max_outbound_frame_size = connection.max_outbound_frame_size
        stream.state_machine.process_input(StreamInputs.RECV_HEADERS)
        if self.is_request_complete:
            stream.state_machine.process_input(StreamInputs.RECV_END_STREAM)
        return stream
