"""Kubernetes' control plane on loopback, with mutual TLS everywhere. `bench/kubernetes.py` uses it too."""

from __future__ import annotations

import contextlib
import http.client
import json
import ssl
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from raftkv.local.certificates import NODE_NAME, CertificateFiles
from raftkv.local.layout import TLS_FOLDER, Layout
from raftkv.local.supervisor import NODE_COMMAND
from tests.compat.servers import running_server
from tests.support.clusters import COMMANDS
from tests.support.ports import own_port
from tests.support.waiting import until

# With the interval that kubeadm sets.
STORE_COMMANDS = {
    "etcd": (*COMMANDS["etcd"], "--experimental-watch-progress-notify-interval", "5s"),
    "etcd-3.5": (*COMMANDS["etcd-3.5"], "--experimental-watch-progress-notify-interval", "5s"),
    "raftkv": (*NODE_COMMAND, "--watch-progress-notify-interval", "5s"),
}
# What Deployments and the scheduler need. Every other kind would cost a cache and three connections to the store.
API_GROUPS = (
    "api", "apps", "policy", "apiextensions.k8s.io", "discovery.k8s.io",
    "apiregistration.k8s.io", "coordination.k8s.io", "events.k8s.io", "networking.k8s.io", "storage.k8s.io",
)  # fmt: skip
NAMESPACE = "/api/v1/namespaces/default"
CONFIG_MAPS = f"{NAMESPACE}/configmaps"
PATIENCE_S = 120


class Refused(Exception):
    """kube-apiserver answered with an error."""

    def __init__(self, status: int, text: str) -> None:
        super().__init__(f"{status}: {text}")
        self.status = status


FAILURES = (Refused, OSError, http.client.HTTPException)


def first_answer(question: Callable[[], Any]) -> Any:
    """The first true answer. kube-apiserver has a connection for each kind, and they come back one by one."""

    def ask() -> Any:
        with contextlib.suppress(*FAILURES):
            return question()

    return until(ask, question, PATIENCE_S)


def version(thing: dict[str, Any]) -> int:
    """The resource version of an object or a list, which is a revision of the store."""
    return int(thing["metadata"]["resourceVersion"])


class Api:
    """Calls to a kube-apiserver, from any thread."""

    def __init__(self, port: int, client: CertificateFiles) -> None:
        self.port, self.client = port, client
        self._tls = ssl.create_default_context(cafile=client.ca)
        self._tls.load_cert_chain(client.cert, client.key)

    def connect(self) -> http.client.HTTPSConnection:
        """A connection that a caller can pass to many calls."""
        return http.client.HTTPSConnection("127.0.0.1", self.port, timeout=PATIENCE_S, context=self._tls)

    def text(
        self, method: str, path: str, body: object = None, connection: http.client.HTTPSConnection | None = None
    ) -> str:
        """The body of the response. Raises one of FAILURES."""
        if connection is None:
            with contextlib.closing(self.connect()) as own:
                return self.text(method, path, body, own)
        kind = "application/merge-patch+json" if method == "PATCH" else "application/json"
        try:
            connection.request(method, path, json.dumps(body).encode() if body else None, {"Content-Type": kind})
            with connection.getresponse() as response:
                text = response.read().decode()
        except FAILURES:
            connection.close()  # the next call opens it again
            raise
        if response.status >= 300:
            raise Refused(response.status, text)
        return text

    def call(
        self, method: str, path: str, body: object = None, connection: http.client.HTTPSConnection | None = None
    ) -> Any:
        """The same, parsed."""
        return json.loads(self.text(method, path, body, connection))

    def status(self, path: str) -> int | None:
        """The status of a GET, or None without a response."""
        try:
            self.text("GET", path)
        except FAILURES as error:
            return error.status if isinstance(error, Refused) else None
        return 200

    def pages(self, path: str, size: int) -> Iterator[dict[str, Any]]:
        """A consistent list."""
        with contextlib.closing(self.connect()) as connection:
            page = self.call("GET", f"{path}?limit={size}", connection=connection)
            yield page
            while token := page["metadata"].get("continue"):
                page = self.call("GET", f"{path}?limit={size}&continue={token}", connection=connection)
                yield page

    def watch(self, path: str, since: int, seconds: int) -> Iterator[dict[str, Any]]:
        """The events after a version, until the time is over or kube-apiserver hangs up."""
        with contextlib.closing(self.connect()) as connection:
            connection.request("GET", f"{path}?watch=true&resourceVersion={since}&timeoutSeconds={seconds}")
            with connection.getresponse() as response:
                if response.status != 200:
                    raise Refused(response.status, response.read().decode())
                for line in response:
                    event = json.loads(line)
                    if event["type"] == "ERROR":
                        raise Refused(event["object"]["code"], event["object"]["message"])
                    yield event

    def metric(self, name: str, *labels: str) -> float:
        """The sum of the samples that have all these labels."""
        lines = [line for line in self.text("GET", "/metrics").splitlines() if line.startswith(name + "{")]
        return sum(float(line.split()[-1]) for line in lines if all(label in line for label in labels))


@contextlib.contextmanager
def running_apiserver(store: Layout, folder: Path, *arguments: str) -> Iterator[Api]:
    """A kube-apiserver that is ready. It shares the authority and the certificates of the store."""
    server, client = (CertificateFiles.named(store.directory / TLS_FOLDER, name) for name in (NODE_NAME, "root"))
    api = Api(own_port(), client)
    folder.mkdir(exist_ok=True)
    with running_server(
        "kube-apiserver",
        folder,
        "--etcd-servers=" + ",".join(f"https://{store.client(node)}" for node in store.nodes),
        *(f"--etcd-cafile={client.ca}", f"--etcd-certfile={client.cert}", f"--etcd-keyfile={client.key}"),
        *("--bind-address=127.0.0.1", "--advertise-address=127.0.0.1", f"--secure-port={api.port}"),
        *(f"--client-ca-file={server.ca}", f"--tls-cert-file={server.cert}", f"--tls-private-key-file={server.key}"),
        "--endpoint-reconciler-type=none",  # a loopback address cannot be the endpoint of a Service
        "--service-cluster-ip-range=10.96.0.0/24",
        "--service-account-issuer=https://127.0.0.1",
        *(f"--service-account-key-file={server.cert}", f"--service-account-signing-key-file={server.key}"),
        "--runtime-config=api/all=false," + ",".join(f"{group}/v1=true" for group in API_GROUPS),
        "--enable-priority-and-fairness=false",
        # No kubelet removes a new Node's taint, and no controller makes service accounts. The rest need other groups.
        "--disable-admission-plugins=TaintNodesByCondition,ServiceAccount,Priority,RuntimeClass,"
        "MutatingAdmissionWebhook,ValidatingAdmissionWebhook,MutatingAdmissionPolicy,ValidatingAdmissionPolicy",
        *arguments,
    ) as process:

        def is_ready() -> bool:
            assert process.poll() is None, "kube-apiserver has exited"
            return api.status("/readyz") == 200 and api.status(NAMESPACE) == 200

        until(is_ready, timeout_s=PATIENCE_S)
        yield api


@contextlib.contextmanager
def running_controllers(api: Api, folder: Path) -> Iterator[None]:
    """The scheduler, and a controller manager for Deployments."""
    cluster = {"server": f"https://127.0.0.1:{api.port}", "certificate-authority": str(api.client.ca)}
    user = {"client-certificate": str(api.client.cert), "client-key": str(api.client.key)}
    config = {
        "current-context": "here",
        "contexts": [{"name": "here", "context": {"cluster": "here", "user": "root"}}],
        "clusters": [{"name": "here", "cluster": cluster}],
        "users": [{"name": "root", "user": user}],
    }
    (folder / "kubeconfig").write_text(json.dumps(config))
    common = (
        "--kubeconfig=kubeconfig",
        "--secure-port=0",
        # By default, both exit after 10 s without a store, and count on a kubelet to start them again.
        "--leader-elect-lease-duration=10m",
        "--leader-elect-renew-deadline=9m",
    )
    manager = ("--controllers=deployment-controller,replicaset-controller", f"--flex-volume-plugin-dir={folder}/flex")
    with (
        running_server("kube-controller-manager", folder, *common, *manager),
        running_server("kube-scheduler", folder, *common, "--feature-gates=DynamicResourceAllocation=false"),
    ):
        yield
