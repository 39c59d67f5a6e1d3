"""The node as a process: its limits, sockets, certificates and service manager."""
