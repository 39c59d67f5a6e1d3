"""Runs a command with the agents' variables pointing at a mock collector, and then prints what has reached that."""

import gzip
import os
import subprocess
import sys
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

bodies = []


class Collector(BaseHTTPRequestHandler):
    def do_POST(self):
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        bodies.append(gzip.decompress(body) if self.headers.get("Content-Encoding") == "gzip" else body)
        self.send_response(200)
        self.send_header("Content-Length", "2")
        self.end_headers()
        self.wfile.write(b"{}")

    do_GET = do_PUT = do_POST

    def log_message(self, *_):
        pass


server = ThreadingHTTPServer(("127.0.0.1", 0), Collector)
threading.Thread(target=server.serve_forever, daemon=True).start()
address = f"127.0.0.1:{server.server_port}"
variables = {
    "DD_TRACE_AGENT_URL": f"http://{address}",
    "DD_INSTRUMENTATION_TELEMETRY_ENABLED": "false",
    "DD_REMOTE_CONFIGURATION_ENABLED": "false",
    "OTEL_EXPORTER_OTLP_ENDPOINT": f"http://{address}",
    "OTEL_EXPORTER_OTLP_PROTOCOL": "http/protobuf",
    "SENTRY_DSN": f"http://key@{address}/1",
    "no_proxy": "127.0.0.1",
}
code = subprocess.call(sys.argv[1:], env=os.environ | variables)
if any(b"the-request" in body for body in bodies):
    print("the collector has got the request")
sys.exit(code)
