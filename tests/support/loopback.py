"""A loopback address besides 127.0.0.1. macOS has no 127.0.0.2, and containers often have no IPv6."""

import socket
import sys

SECOND_FAMILY, SECOND_IP = (socket.AF_INET, "127.0.0.2") if sys.platform == "linux" else (socket.AF_INET6, "::1")
