"""The command `txn`: reads a transaction from stdin, in etcdctl's text format, and commits it.

The input has three sections, separated by empty lines: the comparisons, the operations to run if all comparisons
succeed, and the operations to run otherwise. Trailing sections may be omitted. For example:

    value("greeting") = "hello"
    mod("greeting") > "0"

    put greeting "good bye"
    get greeting

    del other --prefix
"""

from __future__ import annotations

import itertools
import re
import shlex
from collections.abc import Iterator
from typing import TYPE_CHECKING, Any, BinaryIO

import click

from raftkv.cli.common.options import ClientCommand, Settings, client_command
from raftkv.cli.common.ranges import argument_bytes, argument_text
from raftkv.cli.common.user_input import RECORD_BYTES_MAX, stdin_bytes
from raftkv.cli.keys import kv
from raftkv.cli.keys.guards import commit_guarded, guard_option
from raftkv.cli.printing import fields, output
from raftkv.cli.printing.answers import print_answer
from raftkv.common.user_text import decode, excerpt

if TYPE_CHECKING:
    from raftkv._pb import kv_pb2
    from raftkv.client import Guard

_CHUNK_BYTES = 1 << 14
# The highest --max-txn-ops that a node allows.
_SECTION_LINES_MAX = 100_000
# An operation with all its options has far fewer words.
_WORDS_MAX = 100
# Matches text in double quotes or back quotes. The repetitions are possessive, or the engine would keep about 120 bytes
# for each of them in order to backtrack.
_QUOTED = r'"[^"\\]*+(?:\\.[^"\\]*+)*+"|`[^`]*+`'
# Groups: target, quoted key, operator, quoted value.
_COMPARISON = re.compile(rf"\s*(\w+)\(\s*({_QUOTED})\s*\)\s*([^\s\"`]+)\s*({_QUOTED})\s*", re.DOTALL)
# The words of an operation may also be in single quotes.
_QUOTED_WORD = re.compile(rf"{_QUOTED}|'[^']*'", re.DOTALL)
_WORD = re.compile(rf"{_QUOTED_WORD.pattern}|\S+", re.DOTALL)
# Go's backslash escapes, which apply only inside double quotes.
_ESCAPE = re.compile(rb"\\(x[0-9a-fA-F]{2}|u[0-9a-fA-F]{4}|U[0-9a-fA-F]{8}|[0-7]{3}|.)", re.DOTALL)
_SIMPLE_ESCAPES = {b"n": b"\n", b"t": b"\t", b"r": b"\r", b"a": b"\a", b"b": b"\b", b"f": b"\f", b"v": b"\v"}
# etcdctl's short names for the targets of comparisons.
_SHORT_TARGETS = {"ver": "version", "c": "create", "m": "mod", "val": "value"}
_OPERATORS = {"=": "EQUAL", ">": "GREATER", "<": "LESS", "!=": "NOT_EQUAL"}
_COMMANDS = {"put": kv.put, "get": kv.get, "del": kv.delete}


@click.command(cls=ClientCommand)
@click.option("-i", "--interactive", is_flag=True, help="Prompt for each section of the transaction.")
@guard_option
@client_command
def txn(settings: Settings, interactive: bool, guards: tuple[Guard, ...]) -> None:
    """Run one transaction, read from stdin.

    The input has three sections, separated by empty lines: the comparisons, the operations to run if all comparisons
    hold, and the operations to run otherwise. This input changes the greeting if it is "hello", and otherwise reads it:

        value("greeting") = "hello"

        put greeting "good bye"

        get greeting

    A comparison can test value, version (or ver), create (or c), mod (or m) and lease. An operation is put, get or del,
    with the options of that command.

    An oversized transaction that consists of one put without options is sent as a plain put, which is slightly smaller.
    """
    # `source` is None if stdin is closed.
    source = stdin_bytes()
    if source is None or not (source.isatty() or source.peek(1)):
        raise click.UsageError("stdin is empty, so there is no transaction to run; nothing was done")
    request = read_txn(source, interactive=interactive or source.isatty())
    # Each --guard option names a lock. The transaction runs only if all those locks are still held.
    response = commit_guarded(settings, request, guards) if guards else _commit(settings, request)
    lines = output.txn_lines(response, hex_=settings.hex)
    print_answer(settings.output, simple=lines, json=response, fields=fields.format_txn(response))


def _commit(settings: Settings, request: kv_pb2.TxnRequest) -> kv_pb2.TxnResponse:
    from raftkv._pb import kv_pb2
    from raftkv.cli.common.calls import call_cluster
    from raftkv.client.for_cli import RequestTooLarge, RoutingPurpose, methods

    operations = (*request.success, *request.failure)
    read_only = all(op.HasField("request_range") for op in operations)
    try:
        return call_cluster(settings, methods.TXN, request, RoutingPurpose.READ if read_only else RoutingPurpose.WRITE)
    except RequestTooLarge:
        if len(operations) != 1:
            raise
        put = operations[0].request_put
        plain = kv_pb2.RequestOp(request_put=kv_pb2.PutRequest(key=put.key, value=put.value))
        if request != kv_pb2.TxnRequest(success=[plain]):
            raise
    # Retry the oversized transaction as a plain put. A transaction adds a few bytes, so the largest values fit only in
    # a plain put.
    done = call_cluster(settings, methods.PUT, put, RoutingPurpose.WRITE)
    return kv_pb2.TxnResponse(header=done.header, succeeded=True, responses=[kv_pb2.ResponseOp(response_put=done)])


def read_txn(source: BinaryIO, *, interactive: bool = False) -> kv_pb2.TxnRequest:
    """Read and parse a transaction. If `interactive` is set, print a prompt before each of the three sections.

    Raises:
        click.UsageError: the input is too large, or a line is malformed. The message quotes the line.
    """
    from raftkv._pb import kv_pb2

    lines = _lines(source)

    def read_section(prompt: str) -> Iterator[str]:
        if interactive:
            click.echo(prompt)
        for count, line in enumerate(lines):
            if not line or line.isspace():
                return
            if count == _SECTION_LINES_MAX:
                raise click.UsageError(f"the transaction is too large: a section has over {_SECTION_LINES_MAX:,} lines")
            yield line

    return kv_pb2.TxnRequest(
        compare=[comparison(line) for line in read_section("compares:")],
        success=[operation(line) for line in read_section("success requests (get, put, del):")],
        failure=[operation(line) for line in read_section("failure requests (get, put, del):")],
    )


def _lines(source: BinaryIO) -> Iterator[str]:
    """Yield each line as soon as it has arrived, as the text of a command-line argument."""
    line = bytearray()
    for chunk in _chunks(source):
        *ends, rest = chunk.split(b"\n")
        for end in ends:
            line += end
            yield _take_text(line)
        line += rest
    yield _take_text(line)


def _take_text(line: bytearray) -> str:
    """Return the text of `line`, and free its memory."""
    text = argument_text(line).rstrip("\r")
    line.clear()
    return text


def _chunks(source: BinaryIO) -> Iterator[bytes]:
    """Yield the input as UTF-8, up to `RECORD_BYTES_MAX`. Other bytes pass through, because keys may be binary."""
    size = 0
    try:
        for text in decode(iter(lambda: source.readline(_CHUNK_BYTES), b""), "surrogateescape"):
            chunk = text.encode(errors="surrogateescape")
            # An escape counts as one byte, so that the largest binary value fits too.
            size += len(_ESCAPE.sub(b"?", chunk))
            if size > RECORD_BYTES_MAX:
                raise click.UsageError(f"the transaction is too large: stdin has over {RECORD_BYTES_MAX >> 20} MiB")
            yield chunk
    except ValueError as error:
        raise click.UsageError(f"malformed transaction: {error}") from None


def _malformed(kind: str, line: str, problem: str) -> click.UsageError:
    """Return the error for a comparison or request. It stays short even if the line is long."""
    return click.UsageError(f"malformed {kind}: {excerpt(line)}; {excerpt(problem)}")


def comparison(line: str) -> kv_pb2.Compare:
    """Parse a comparison, such as `mod("key") > "0"`."""
    from raftkv._pb import kv_pb2

    match = _COMPARISON.fullmatch(line)
    if match is None:
        raise _malformed("comparison", line, 'expected TARGET("KEY") OPERATOR "VALUE"')
    target_name, quoted_key, operator, quoted_value = match.groups()
    target = _SHORT_TARGETS.get(target_name, target_name)
    if operator not in _OPERATORS:
        raise _malformed("comparison", line, f"unknown operator {operator!r} (choose from = != > <)")
    compare = kv_pb2.Compare(key=unquoted(quoted_key), result=kv_pb2.Compare.CompareResult.Value(_OPERATORS[operator]))
    value = unquoted(quoted_value)
    match target:
        case "value":
            compare.target = kv_pb2.Compare.VALUE
            compare.value = value
        case "version":
            compare.target = kv_pb2.Compare.VERSION
            compare.version = _parse_int64(value, line, base=10)
        case "create":
            compare.target = kv_pb2.Compare.CREATE
            compare.create_revision = _parse_int64(value, line, base=10)
        case "mod":
            compare.target = kv_pb2.Compare.MOD
            compare.mod_revision = _parse_int64(value, line, base=10)
        case "lease":
            compare.target = kv_pb2.Compare.LEASE
            compare.lease = _parse_int64(value, line, base=16)
        case _:
            raise _malformed(
                "comparison", line, f"unknown target {target!r} (choose from value, version, create, mod, lease)"
            )
    return compare


def operation(line: str) -> kv_pb2.RequestOp:
    """Parse an operation such as `put key "a value" --prev-kv`, using the parser of the matching CLI command."""
    name, *arguments = words(line)
    command = _COMMANDS.get(name)
    if command is None:
        raise _malformed("request", line, f"unknown command {name!r} (choose from put, get, del)")
    try:
        # Parse the arguments without running the command. --help is disabled, because it would end the program with
        # exit code 0.
        params = command.make_context(name, arguments, help_option_names=[]).params
    except click.UsageError as error:
        raise _malformed("request", line, error.format_message()) from None
    if params.get("guards"):
        raise _malformed("request", line, "--guard is for the whole transaction: raftkv txn --guard …")
    if params.get("ttl"):
        raise _malformed("request", line, "a transaction takes --lease, not --ttl")
    if params.get("if_absent") or params.get("if_revision") is not None:
        raise _malformed("request", line, "a transaction takes conditions as comparisons")
    if name == "put" and params["value"] is None and not params["ignore_value"]:
        raise _malformed("request", line, "the value is missing")
    try:
        return _request(name, params)
    except click.UsageError as error:
        raise _malformed("request", line, error.format_message()) from None


def _request(name: str, params: dict[str, Any]) -> kv_pb2.RequestOp:
    """Build the request of the command `name` from its parsed arguments and options."""
    from raftkv._pb import kv_pb2

    key = params["key"]
    match name:
        case "put":
            return kv_pb2.RequestOp(request_put=kv.put_request(key, argument_bytes(params["value"] or ""), params))
        case "get":
            return kv_pb2.RequestOp(request_range=kv.range_request(key, params["range_end"], params))
        case _:
            return kv_pb2.RequestOp(request_delete_range=kv.delete_request(key, params["range_end"], params))


def words(line: str) -> list[str]:
    """Split a line into words as etcdctl does. Backslash escapes are decoded only inside double quotes."""
    raw_words = [match[0] for match in itertools.islice(_WORD.finditer(line), _WORDS_MAX + 1)]
    if len(raw_words) > _WORDS_MAX:
        raise _malformed("request", line, f"it has over {_WORDS_MAX} words; put a value with spaces in quotes")
    for word in raw_words:
        if word[0] in "\"'`" and not _QUOTED_WORD.fullmatch(word):
            raise _malformed("request", line, f"the quote before {excerpt(word)[1:]!r} is not closed")
    return [argument_text(unquoted(word)) if word[0] in "\"'`" else word for word in raw_words]


def unquoted(text: str) -> bytes:
    """Strip the quotes from a word and return its bytes. In double quotes, decode Go escapes such as \\xNN."""
    body = argument_bytes(text[1:-1])
    if text[0] in "'`":
        return body
    # `_ESCAPE.sub` would need over 100 bytes of memory for each escape.
    data = bytearray()
    position = 0
    for match in _ESCAPE.finditer(body):
        data += body[position : match.start()] + _unescape(match)
        position = match.end()
    data += body[position:]
    return bytes(data)


def _unescape(match: re.Match[bytes]) -> bytes:
    """Decode one escape sequence matched by `_ESCAPE`."""
    # `escape` is the text after the backslash.
    escape = match[1]
    if escape == b"x":
        raise click.UsageError("malformed escape: \\x needs two hexadecimal digits")
    if escape[:1] == b"x":
        return bytes([int(escape[1:], 16)])
    if escape[:1] in (b"u", b"U") and len(escape) > 1:
        try:
            return chr(int(escape[1:], 16)).encode()
        except ValueError, OverflowError:
            raise click.UsageError(f"malformed escape: \\{escape.decode()} is not a Unicode character") from None
    if len(escape) == 3:  # three octal digits
        return bytes([int(escape, 8) & 255])
    return _SIMPLE_ESCAPES.get(escape, escape)


def _parse_int64(value: bytes, line: str, base: int) -> int:
    """Parse `value` as a signed 64-bit integer. `line` is used in error messages."""
    try:
        number = int(value, base)
    except ValueError:
        raise _malformed("comparison", line, f"{shlex.quote(argument_text(value))} is not a number") from None
    if not -(1 << 63) <= number < 1 << 63:
        raise _malformed("comparison", line, f"{argument_text(value)} does not fit in 64 bits")
    return number
