"""Reports the node's state to systemd, for units with `Type=notify`; see sd_notify(3)."""

from __future__ import annotations

import os
import socket
import threading

import structlog


class Systemd:
    """Sends notifications to the systemd that started this process. Without systemd, the methods send nothing."""

    def __init__(self, ready_timeout_s: float = 0.0) -> None:
        """Take `NOTIFY_SOCKET` out of the environment, so that no child process can report in the node's name.

        Args:
            ready_timeout_s: after this time, report readiness even if the node is not serving. 0 disables the timeout.
        """
        self._address = os.environ.pop("NOTIFY_SOCKET", "")
        self._has_warned = False
        self._has_published = self._is_serving = self._is_ready = False
        if self._address and ready_timeout_s:
            # The timer is a thread, because a node has no event loop while it starts, and gets a new loop after each
            # internal restart.
            timer = threading.Timer(ready_timeout_s, self._stop_waiting)
            timer.daemon = True
            timer.start()

    def on_published(self) -> None:
        """Record that the cluster has stored this node's name and addresses, which is a precondition for readiness."""
        self._has_published = True
        self._report_if_ready()

    def on_health(self, reasons: frozenset[str]) -> None:
        """Set the text that `systemctl status` shows: "serving", or the reasons why the node is not serving."""
        self._is_serving = not reasons
        self._send(f"STATUS=not serving: {', '.join(sorted(reasons))}" if reasons else "STATUS=serving")
        self._report_if_ready()

    def on_stopping(self) -> None:
        """Report that the process is about to exit."""
        self._send("STOPPING=1")

    def _report_if_ready(self) -> None:
        # As in etcd, a node is ready once it is part of a cluster with a quorum. Alarms make no difference.
        if self._has_published and self._is_serving and not self._is_ready:
            self._is_ready = True
            self._send("READY=1")

    def _stop_waiting(self) -> None:
        # Report readiness although the node is not serving. As long as a unit is starting, the machine does not finish
        # booting, and `systemctl reload` blocks.
        if not self._is_ready:
            self._is_ready = True
            structlog.get_logger().warning(
                "ready_timeout", detail="the node does not serve yet, but systemd no longer waits for it"
            )
            self._send("READY=1")

    def _send(self, message: str) -> None:
        if not self._address:
            return
        address = "\0" + self._address[1:] if self._address.startswith("@") else self._address
        try:
            with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sender:
                sender.sendto(message.encode(), socket.MSG_DONTWAIT, address)
        except OSError as error:
            if not self._has_warned:
                self._has_warned = True
                structlog.get_logger().warning("systemd_unreachable", detail=f"NOTIFY_SOCKET={self._address}: {error}")
