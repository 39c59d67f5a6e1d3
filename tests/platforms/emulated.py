"""Runs the checks of .ci/emulated: `python emulated.py WINDOWS_PYTHON ARM_PYTHON`."""

import os
import subprocess
import sys
from pathlib import Path

import raftkv
from raftkv.local import LocalCluster

# An emulator shares few cores with the nodes, and is slow.
PATIENT = ("--election-ms", "2000")
TIMEOUT_S = 300


def under_wine(python, endpoints, *checks, **variables):
    program = ["wine", python, Path(__file__).with_name("windows.py"), "--endpoints", ",".join(endpoints), *checks]
    # Python for Windows needs a pipe: under Wine, it cannot use every kind of stdout.
    streams = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
    with subprocess.Popen(program, env=os.environ | variables, **streams) as process:
        for line in process.stdout:
            print(line.decode(errors="replace").rstrip(), flush=True)
    assert process.returncode == 0, "the checks for Windows have failed"


def windows(python):
    print("== Windows", flush=True)
    with LocalCluster(3, arguments=PATIENT) as cluster:
        under_wine(python, cluster.endpoints)
    print("== Windows, with mutual TLS", flush=True)
    with LocalCluster(1, arguments=PATIENT, tls=True) as cluster:
        files = {f"RAFTKV_{option.upper()}": f"Z:{path}" for option, path in cluster.layout.client_files().items()}
        under_wine(python, [f"https://{endpoint}" for endpoint in cluster.endpoints], "sdk", "values", **files)


def arm(python):
    print("== a data directory from x86 to ARM and back", flush=True)
    machine = subprocess.check_output([python, "-c", "import platform; print(platform.machine())"], text=True)
    assert machine == "aarch64\n"
    written = {}
    with LocalCluster(1, arguments=(*PATIENT, "--snapshot-entries", "100")) as cluster:
        with raftkv.Client(cluster.endpoints, timeout=TIMEOUT_S) as client:
            lease = client.lease(3600).grant()
            client.put("leased", "1", lease=lease.id)
            lease.let_run_out()
        for name, interpreter in ("ARM", python), ("x86", sys.executable):
            with raftkv.Client(cluster.endpoints, timeout=TIMEOUT_S) as client:
                for number in range(250):  # some end up in a snapshot, and the last ones only in the log
                    key = f"before {name}/{number}"
                    written[key.encode()] = value = os.urandom(number * 40)
                    client.put(key, value)
            before = content_hash(cluster)
            cluster.kill("all")
            cluster.restart("all", command=(interpreter, "-m", "raftkv", "node"), timeout_s=TIMEOUT_S)
            program = Path(f"/proc/{cluster.process(cluster.names[0]).pid}/exe").readlink().name
            assert program.startswith("qemu-aarch64") == (name == "ARM"), program
            with raftkv.Client(cluster.endpoints, timeout=TIMEOUT_S) as client:
                assert {item.key: item.value for item in client.scan("before ")} == written
                assert client.get("leased").lease == lease.id
            assert content_hash(cluster) == before
            print(f"ok {name} has recovered {len(written)} keys", flush=True)


def content_hash(cluster):
    command = [sys.executable, "-m", "raftkv", "--endpoints", cluster.endpoints[0], "--timeout", "300s", "hash"]
    return subprocess.check_output(command)


if __name__ == "__main__":
    arm(sys.argv[2])
    windows(sys.argv[1])
    print("== passed")
