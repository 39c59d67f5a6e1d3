"""Drives the machine's Firefox by Marionette, its built-in protocol.

Playwright needs a Firefox of its own, and Selenium needs geckodriver. Debian has neither.
"""

from __future__ import annotations

import contextlib
import json
import socket
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any, BinaryIO

from tests.browser.browsers import program
from tests.support.waiting import until

PATIENCE_S = 90
PREFERENCES = {
    # Firefox chooses a free port, and writes it into the profile.
    "marionette.port": 0,
    "network.dns.disabled": True,
    "network.trr.mode": 5,
    "network.proxy.type": 0,
    "network.captive-portal-service.enabled": False,
    "network.connectivity-service.enabled": False,
}


class Firefox:
    """One window. Each message is its length, a colon, and JSON."""

    def __init__(self, stream: BinaryIO) -> None:
        self._stream = stream
        self._read()  # the greeting
        self.call("NewSession", timeouts={"implicit": PATIENCE_S * 1000})

    def _read(self) -> Any:
        length = b""
        while (byte := self._stream.read(1)).isdigit():
            length += byte
        return json.loads(self._stream.read(int(length)))

    def call(self, command: str, **parameters: Any) -> Any:
        message = json.dumps([0, 1, f"WebDriver:{command}", parameters]).encode()
        self._stream.write(b"%d:%s" % (len(message), message))
        self._stream.flush()
        _, _, error, result = self._read()
        assert error is None, error["message"]
        return result.get("value")

    def find(self, xpath: str) -> str:
        """Wait for an element, and return its id."""
        (element,) = self.call("FindElement", using="xpath", value=xpath).values()
        return str(element)

    def click(self, label: str) -> None:
        control = f"(//a | //button)[normalize-space() = '{label}' and not(@aria-disabled = 'true')]"
        self.call("ElementClick", id=self.find(control))

    def wait_for_text(self, text: str) -> None:
        self.find(f"//main[contains(., '{text}')]")


@contextlib.contextmanager
def firefox(profile: Path) -> Iterator[Firefox]:
    """Run a Firefox without a window, and with this empty folder as its profile."""
    lines = [f"user_pref({json.dumps(name)}, {json.dumps(value)});\n" for name, value in PREFERENCES.items()]
    (profile / "user.js").write_text("".join(lines))
    command = [program("firefox-esr", "firefox"), "--headless", "--marionette", "--no-remote", "--profile", profile]
    with subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as process:
        try:
            port = profile / "MarionetteActivePort"
            until(lambda: port.exists() and port.read_text(), "the start of Firefox", PATIENCE_S)
            with socket.create_connection(("127.0.0.1", int(port.read_text()))) as link, link.makefile("rwb") as stream:
                yield Firefox(stream)
        finally:
            process.terminate()
