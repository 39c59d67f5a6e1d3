"""Runs in the guest: takes one script per line from the host, and answers with its lines and then its exit code."""

import json
import os
import subprocess
import time

while not (ports := [name for name in os.listdir("/dev") if name.startswith("vport")]):  # noqa: PTH208
    time.sleep(0.2)
descriptor = os.open(f"/dev/{ports[0]}", os.O_RDWR)
with os.fdopen(descriptor, closefd=False) as requests, os.fdopen(descriptor, "w", buffering=1) as answers:
    print(json.dumps(0), file=answers)  # the host waits for this
    for request in requests:
        with subprocess.Popen(
            ["bash", "-c", json.loads(request)],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            errors="replace",
            env={"PATH": "/usr/local/bin:/usr/sbin:/usr/bin", "HOME": "/root", "LANG": "C.UTF-8"},
        ) as shell:
            for line in shell.stdout:
                print(json.dumps(line), file=answers)
        print(json.dumps(shell.returncode), file=answers)
