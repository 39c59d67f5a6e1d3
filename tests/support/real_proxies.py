"""HAProxy and nginx in front of a node, with their default settings unless a test says otherwise.

    with nginx(cluster.endpoints[0], tmp_path, "keepalive_requests 100;") as address:
        client = AsyncClient(address)

Each keeps its configuration and its logs in the given folder. A test that uses them needs the mark `system`.
"""

from __future__ import annotations

import contextlib
import subprocess
import time

from tests.support.ports import is_listening, own_port


def nginx(endpoint, folder, directives=""):
    """Return a block that runs nginx and yields its address. `directives` go into its section `server`."""
    port = own_port()
    paths = "".join(f"{kind}_temp_path {folder};" for kind in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi"))
    config = folder / "nginx.conf"
    config.write_text(
        f"daemon off; master_process off; pid {folder}/nginx.pid; events {{ worker_connections 1000; }}"
        f"http {{ access_log {folder}/access.log; {paths} server {{ listen 127.0.0.1:{port} http2; {directives}"
        f"location / {{ grpc_pass grpc://{endpoint}; }} }} }}"
    )
    return _running(["nginx", "-e", folder / "error.log", "-c", config], port)


def haproxy(endpoint, folder, *, settings="", server_options=""):
    """Return a block that runs HAProxy in HTTP mode and yields its address. `settings` go into its section `global`."""
    port = own_port()
    config = folder / "haproxy.cfg"
    config.write_text(
        f"global\n maxconn 400\n {settings}\n"
        "defaults\n mode http\n timeout connect 5s\n timeout client 1h\n timeout server 1h\n"
        f"listen store\n bind 127.0.0.1:{port} proto h2\n server n1 {endpoint} proto h2 {server_options}\n"
    )
    return _running(["haproxy", "-db", "-f", config], port)


@contextlib.contextmanager
def _running(command, port):
    with subprocess.Popen(command) as process:
        try:
            while not is_listening(port):
                assert process.poll() is None, f"{command[0]} has not started"
                time.sleep(0.01)
            yield f"127.0.0.1:{port}"
        finally:
            process.kill()
