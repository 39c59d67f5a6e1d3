"""etcd's flags, variables and YAML file start a node; what cannot be honoured is noted or refused.

The real command parses its input, but no node runs. `etcd_flags` is the product's table of how it treats each flag of
etcd. etcd_flags.txt lists the flags of etcd 3.4 to 3.7, with a "!" after each boolean one.
"""

from pathlib import Path

import pytest
from click.testing import CliRunner

from raftkv.cli.node import etcd_flags
from raftkv.cli.node.command import command
from raftkv.replica.corruption_check import ROUND_PAUSE_S
from raftkv.server import node

ALL_FLAGS = Path(__file__).with_name("etcd_flags.txt").read_text().partition("\n")[2].split()
NODE = "--name n1 --data-dir d"
TLS = "--cert-file c --key-file k --trusted-ca-file a"
KUBEADM = """
--advertise-client-urls=https://192.0.2.10:2379 --cert-file=server.crt --client-cert-auth=true --data-dir=etcd
--initial-advertise-peer-urls=https://192.0.2.10:2380 --initial-cluster=cp1=https://192.0.2.10:2380
--key-file=server.key --listen-client-urls=https://127.0.0.1:2379,https://192.0.2.10:2379
--listen-metrics-urls=http://127.0.0.1:2381 --listen-peer-urls=https://192.0.2.10:2380 --name=cp1
--peer-cert-file=peer.crt --peer-client-cert-auth=true --peer-key-file=peer.key --peer-trusted-ca-file=ca.crt
--snapshot-count=10000 --trusted-ca-file=ca.crt
"""
# The keys and values of the sample files of etcd 3.4 to 3.7.
SAMPLE = {
    **dict.fromkeys(("data-dir", "wal-dir", "cors", "discovery", "discovery-proxy", "discovery-srv"), ""),
    **dict.fromkeys(("listen-peer-urls", "initial-advertise-peer-urls"), "http://localhost:2380"),
    **dict.fromkeys(("listen-client-urls", "advertise-client-urls"), "http://localhost:2379"),
    **dict.fromkeys(("strict-reconfig-check", "force-new-cluster", "debug"), "false"),
    **dict.fromkeys(("enable-v2", "enable-pprof"), "true"),
    **dict.fromkeys(("max-snapshots", "max-wals"), 5),
    **dict.fromkeys(
        ("proxy-failure-wait", "proxy-refresh-interval", "proxy-dial-timeout", "proxy-write-timeout"), 5000
    ),
    **dict.fromkeys(
        ("client-transport-security", "peer-transport-security"),
        "\n  cert-file:\n  key-file:\n  client-cert-auth: false\n  trusted-ca-file:\n  auto-tls: false\n  allowed-cn:",
    ),
    "name": "'default'",
    "snapshot-count": 10000,
    "heartbeat-interval": 100,
    "election-timeout": 1000,
    "quota-backend-bytes": 0,
    "discovery-fallback": "'proxy'",
    "initial-cluster": "",
    "initial-cluster-token": "'etcd-cluster'",
    "initial-cluster-state": "'new'",
    "proxy": "'off'",
    "proxy-read-timeout": 0,
    "self-signed-cert-validity": 1,
    "log-level": "debug",
    "logger": "zap",
    "log-outputs": "[stderr]",
    "auto-compaction-mode": "periodic",
    "auto-compaction-retention": '"1"',
    "cipher-suites": "[\n  TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256,\n  TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384\n]",
    "tls-min-version": "'TLS1.2'",
    "tls-max-version": "'TLS1.3'",
}


class NodeCommand:
    """Runs `raftkv node` up to where it would run the node. `warnings` and `notes` have what the node would log."""

    def run(self, config, warnings, notes):
        """Stand in for `node.run`, and record its arguments."""
        self.config = config
        self.warnings = warnings
        self.notes = "\n".join(notes)
        return 0

    def invoke(self, line, yaml=None, **variables):
        """Run the command with the flags in `line`, these variables, and optionally a file etcd.yml."""
        if yaml is not None:
            Path("etcd.yml").write_text(yaml)
            line += " --config-file etcd.yml"
        return CliRunner().invoke(command, line.split(), env=variables)

    def __call__(self, *arguments, **keywords):
        """Assert that the command succeeds, and return the node's configuration."""
        result = self.invoke(*arguments, **keywords)
        assert result.exit_code == 0, (result.output, result.exception)
        return self.config

    def refusal(self, *arguments, **keywords):
        """Assert that the command fails with a usage error, and return its output."""
        result = self.invoke(*arguments, **keywords)
        assert result.exit_code == 2, (result.output, result.exception)
        return result.output


@pytest.fixture
def start(monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(node, "run", (starter := NodeCommand()).run)
    return starter


def test_the_table_has_exactly_the_flags_of_etcd():
    assert {etcd_flags.flag_named(flag.rstrip("!")) for flag in ALL_FLAGS} == etcd_flags.FLAGS
    booleans = {etcd_flags.flag_named(flag[:-1]) for flag in ALL_FLAGS if flag.endswith("!")}
    assert booleans == etcd_flags.BOOLEANS - etcd_flags.FEATURE_GATES
    # No flag appears in two rules.
    assert len(etcd_flags.RULE_BY_NAME) == sum(len(rule.names.split()) for rule in etcd_flags.RULES)


def test_what_the_table_promises_exists():
    """Each flag that the table calls a setting is an option of the command, except two that are translated."""
    options = {name.lstrip("-") for param in command.params for name in param.opts}
    honoured = {
        name for name, rule in etcd_flags.RULE_BY_NAME.items() if rule.treatment is etcd_flags.Treatment.SETTING
    }
    assert honoured - {"debug", "feature-gates"} == options & etcd_flags.FLAGS
    # The interval that the table's messages state is the one that the corruption check really uses.
    assert etcd_flags.CORRUPTION_CHECK_S == ROUND_PAUSE_S


@pytest.mark.parametrize(
    "more",
    [
        "--feature-gates=InitialCorruptCheck=true --watch-progress-notify-interval=5s",
        "--experimental-initial-corrupt-check=true --experimental-watch-progress-notify-interval=5s",
    ],
)
def test_kubeadms_command_line(start, more):
    config = start(KUBEADM + more)
    assert config.client_urls == ["https://192.0.2.10:2379"]
    assert config.peer_urls == ["https://192.0.2.10:2380"]
    assert config.listen_metrics_urls == "127.0.0.1:2381"
    assert config.watch_progress_notify_interval == 5
    assert config.client_cert_auth
    # The initial corruption check is not a setting, and gets a note.
    assert "is always on: the leader compares" in start.notes


def test_debians_variables_and_others_that_are_no_settings(start):
    """Quotes and carriage returns are stripped. Unknown variables get a warning, except those that Kubernetes sets.

    The sole member `default` of the initial cluster takes the node's name.
    """
    config = start(
        "",
        ETCD_NAME="host.example",
        ETCD_DATA_DIR="default",
        ETCD_INITIAL_CLUSTER='"default=http://localhost:2380"',
        ETCD_CERT_FILE="c",
        ETCD_KEY_FILE="k\r",
        ETCD_WAL_DIR="",
        ETCD_VERSION="3.5.9",
        ETCD_UNSUPPORTED_ARCH="arm64",
        ETCD_PORT="tcp://10.0.0.1:2379",
        ETCD_SERVICE_HOST="10.0.0.1",
        ETCD_METRICS_PORT_2381_TCP_PORT="2381",
    )
    assert list(config.initial_cluster) == ["host.example"]
    assert config.cert_file == "c"
    assert config.key_file == "k"
    unknown = [text.split("'")[1] for text in start.warnings if text.startswith("'ETCD")]
    assert unknown == ["ETCD_UNSUPPORTED_ARCH", "ETCD_VERSION"]


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_the_sample_file(start, encoding):
    Path("etcd.yml").write_text("".join(f"{key}: {value}\n" for key, value in SAMPLE.items()), encoding, newline="\r\n")
    config = start("", ETCD_CONFIG_FILE="etcd.yml")
    assert config.name == "default"
    assert config.data_dir == Path("default.etcd")
    assert config.log_level == "debug"
    assert config.cipher_suites.count("TLS_") == 2
    # A quota of 0 means etcd's default, 2 GiB.
    assert config.quota_backend_bytes == 2 << 30
    assert "enable-pprof in etcd.yml has no effect" in start.notes


def test_the_sections_and_numbers_of_the_file(start):
    """Nested sections become flat settings. A bare duration is in nanoseconds, and null means the default."""
    config = start(
        "",
        """
        name: n1
        client-transport-security:
          {cert-file: c, key-file: k, trusted-ca-file: a, client-cert-auth: yes, allowed-cn: [x]}
        peer-transport-security: {cert-file: pc, key-file: pk, trusted-ca-file: pa, allowed-hostname: [y, z]}
        socket-options: {reuse-port: true}
        experimental-watch-progress-notify-interval: 5000000000
        quota-backend-bytes: 8.589934592e+09
        wal-dir: null
        peer-crl-file: NULL
        """,
    )
    assert config.cert_file == "c"
    assert config.client_cert_auth is True
    assert config.client_cert_allowed_cn == "x"
    assert config.peer_trusted_ca_file == "pa"
    assert config.peer_cert_allowed_hostname == "y,z"
    assert config.watch_progress_notify_interval == 5
    assert config.quota_backend_bytes == 8 << 30
    assert config.data_dir == Path("n1.etcd")
    assert config.peer_crl_file == ""


def test_anchors_and_merge_keys(start):
    config = start(
        NODE,
        """
        tls: &tls {cert-file: c, key-file: k, trusted-ca-file: &ca a}
        x-limits: &limits {max-txn-ops: 7}
        <<: *limits
        client-transport-security: *tls
        peer-transport-security:
          <<: *tls
          cert-file: pc
          crl-file: *ca
        """,
    )
    assert config.cert_file == "c"
    assert config.peer_cert_file == "pc"
    assert config.peer_key_file == "k"
    assert config.peer_crl_file == "a"
    assert config.max_txn_ops == 7


@pytest.mark.parametrize(
    ("yaml", "expected"),
    [  # as etcd 3.5.30 reads them
        *[(f"max-txn-ops: {text}", 16) for text in ("0x10", "020", "0o20", "0b10000", "1_6", "1.6e1", "16.0")],
        ("max-txn-ops: 019", 19),
        ("Max-Txn-Ops:\t5", 5),
        ("max-txn-ops: 5\nmax-txn-ops: 6", 6),
        ("max-txn-ops: 5\nmax-txn-ops:", 128),
        ("max-txn-ops: 5\n<<: {max-txn-ops: 6}", 6),
        ("<<: [{max-txn-ops: 5}, {max-txn-ops: 6}]", 5),
        ("a: &n 5\nb: &n 6\nmax-txn-ops: *n", 6),
    ],
)
def test_numbers_duplicates_and_null(start, yaml, expected):
    """The last of several values wins, null restores the default of 128, and of a list of merges the first wins."""
    assert start(NODE, yaml).max_txn_ops == expected


def test_text_stays_text(start):
    """A quoted 'null' and a token that looks octal stay strings, while y and N are booleans."""
    config = start("", "name: 'null'\ninitial-cluster-token: 010\ndebug: y\nauto-tls: N")
    assert config.name == "null"
    assert config.initial_cluster_token == "010"
    assert config.log_level == "debug"


def test_http_urls_follow_the_rules_of_client_addresses(start):
    """These URLs need their own port and, for https, a certificate. A public one without TLS counts as exposed."""
    flag = "--listen-client-http-urls"
    assert "ports must differ" in start.refusal(f"{NODE} {flag}=http://127.0.0.1:2379")
    assert "--cert-file" in start.refusal(f"{NODE} {flag}=https://127.0.0.1:1")
    assert "0.0.0.0:1 without TLS" in start(f"{NODE} {TLS} {flag}=http://0.0.0.0:1").exposure(auth_enabled=True)
    assert not start(f"{NODE} {TLS} {flag}=https://0.0.0.0:1").exposure(auth_enabled=True)


def test_precedence(start):
    """Each step adds a source that overrides all earlier ones: ETCD_ variable, YAML, TOML, RAFTKV_ variable, flag."""
    Path("node.toml").write_text("max_txn_ops = 3")
    line = NODE
    keywords = {}
    for expected, more, more_keywords in (
        (1, "", {"ETCD_MAX_TXN_OPS": "1"}),
        (2, "", {"yaml": "max-txn-ops: 2"}),
        (3, " --config node.toml", {}),
        (4, "", {"RAFTKV_MAX_TXN_OPS": "4"}),
        (5, " -max-txn-ops 5", {}),
    ):
        line = line + more
        keywords = {**keywords, **more_keywords}
        assert start(line, **keywords).max_txn_ops == expected
    # Booleans follow the same order. A flag even overrides a variable that would be refused.
    assert start(f"{NODE} {TLS}", ETCD_CLIENT_CERT_AUTH="1").client_cert_auth
    assert not start(f"{NODE} {TLS} --client-cert-auth=false", RAFTKV_CLIENT_CERT_AUTH="true").client_cert_auth
    assert start(f"{NODE} --auto-tls=false", ETCD_AUTO_TLS="true")


@pytest.mark.parametrize(
    ("flags", "expected"),
    [
        ("--log-level warn", {"log_level": "warning"}),
        ("-log-level=fatal", {"log_level": "error"}),
        ("--debug", {"log_level": "debug"}),
        ("--rejoin=T", {"rejoin": True}),
        (f"{TLS} --no-client-cert-auth --client-cert-auth", {"client_cert_auth": True}),
        ("--listen-client a:1 --listen-client-urls b:1 --listen-client c:1", {"listen_client": "c:1"}),
        (
            "--name default --listen-peer 0.0.0.0:2380 --initial-cluster default=http://localhost:2380",
            {"initial_cluster": {"default": "localhost:2380"}},
        ),
        ("--rejoin --rejoin=0", {"rejoin": False}),
        ("--quota-backend-bytes -1", {"quota_backend_bytes": 1 << 50}),
        ("--tls-max-version= --snapshot-count=0", {"tls_max_version": "TLS1.3", "snapshot_entries": 10_000}),
        ("--watch-progress-notify-interval 0s", {"watch_progress_notify_interval": 600}),
        ("--heartbeat-interval 200", {"heartbeat_ms": 200, "election_ms": 1000}),
        ("--heartbeat-interval 125 --election-timeout 1255", {"tick_ms": 10, "election_ms": 1255}),
        ("--heartbeat-interval 3 --election-timeout 17", {"tick_ms": 3}),
        ("--enable-pprof --max-wals 3 --max-txn-ops 7", {"max_txn_ops": 7}),
        ("--host-whitelist=* --proxy off --enable-grpc-gateway --corrupt-check-time 4h", {}),
        (
            "--initial-cluster n1=b:1,n2=c:1,n1=a:1 --initial-advertise-peer-urls http://b:1,http://a:1",
            {
                "initial_cluster": {"n1": "a:1", "n2": "c:1"},
                "peer_address": "a:1",
                "peer_urls": ["http://b:1", "http://a:1"],
            },
        ),
        (f"{TLS} --advertise-client-urls https://a:1,http://b:1", {"client_urls": ["https://a:1", "http://b:1"]}),
        (
            f"{TLS} --listen-client-urls http://192.0.2.1:1,https://127.0.0.1:1",
            {"client_urls": ["https://127.0.0.1:1"]},
        ),
    ],
)
def test_values_and_spellings(start, flags, expected):
    """Flags are read as etcd reads them. `expected` has fields of the configuration; if empty, the node only starts.

    The last of repeated flags wins. An empty value or 0 means the default, and a negative quota means no limit.
    """
    config = start(f"{NODE} {flags}")
    assert {name: getattr(config, name) for name in expected} == expected


def test_a_plaintext_address_beside_tls_counts_as_exposed(start):
    def exposure(urls):
        return start(f"{NODE} {TLS} --listen-client-urls {urls}").exposure(auth_enabled=False)

    assert not exposure("https://192.0.2.1:1,http://127.0.0.1:1")
    assert "http://192.0.2.1:2 without TLS and authentication" in exposure("https://192.0.2.1:1,http://192.0.2.1:2")


@pytest.mark.parametrize(
    ("flag", "value", "advice"),
    [
        ("auto-tls", "true", "give --cert-file"),
        ("host-whitelist", "a.example", "Host header"),
        ("enable-grpc-gateway", "false", "cannot be turned off"),
        ("force-new-cluster", "true", "raftkv recover"),
        ("discovery-srv", "example.org", "--initial-cluster"),
        ("experimental-corrupt-check-time", "5s", "every 20 s"),
        ("feature-gates", "Unheard=true", "unknown feature gate 'Unheard'"),
        ("feature-gates", "CompactHashCheck", "true or false"),
        ("client-cert-auth", "perhaps", "true or false"),
        ("tls-min-version", "TLS1.1", "TLS1.2"),
        ("client-crl-file", "r", "--client-crl-file needs it"),
        ("listen-client-urls", "unix://localhost:1", "must be host:port"),
    ],
)
def test_a_refusal_is_the_same_by_flag_variable_and_file(start, flag, value, advice):
    variable = "ETCD_" + flag.upper().replace("-", "_")
    assert advice in start.refusal(f"{NODE} --{flag}={value}")
    for origin, output in (
        (variable, start.refusal(NODE, **{variable: value})),
        (f"{flag} in etcd.yml", start.refusal(NODE, f"{flag}: {value}")),
    ):
        assert advice in output
        # The error names its source, unless it is about another setting that is missing.
        assert origin in output or "missing" in output


@pytest.mark.parametrize(
    ("yaml", "message"),
    [
        ("client-transport-securty: {cert-file: c}", "did you mean 'client-transport-security'?"),
        ("peer-transport-security: {certfile: c}", "did you mean 'cert-file'?"),
        ("peer-transport-security: {auto-tls: true}", "peer-transport-security.auto-tls in etcd.yml is not supported"),
        ("cors: [[a]]", "must be a value or a list"),
        (r'client-crl-file: "certs\01.crl"', "invalid escape"),
        ("name: [", "cannot be read"),
        ("name: a\nclient-transport-securty: &tls {cert-file: c}", "'client-transport-security'? (line 2)"),
        ("name: a\nx: &x {<<: *x}", "line 2: the alias *x must come after"),
        ("<<: 5", "line 1: << must be given a mapping"),
        ("name: a\n---\nname: b", "line 3: a second document"),
        pytest.param("a: &a [x]\n" + "a: &a [*a, *a, *a, *a]\n" * 30, "more than 1000000 characters", id="aliases"),
        pytest.param("a: " + "[" * 200 + "]" * 200, "more than 100 deep", id="nesting"),
        ('name = "n1"', "for TOML, use --config"),
    ],
)
def test_a_file_that_is_wrong(start, yaml, message):
    assert message in start.refusal(NODE, yaml)


def test_notes_contain_no_values_and_help_needs_no_valid_settings(start):
    start(NODE, ETCD_DISCOVERY_PASSWORD="hunter2")
    assert "ETCD_DISCOVERY_PASSWORD has no effect" in start.notes
    assert "hunter2" not in start.notes
    assert start.invoke("--help", ETCD_AUTO_TLS="true").exit_code == 0
    assert "requires an argument" in start.refusal(f"{NODE} --wal-dir")
