"""Shell completion for bash, zsh and fish.

When the user presses TAB, the shell runs `raftkv` with _RAFTKV_COMPLETE set, and raftkv prints one completion per line.
zsh and fish use click's implementation. For bash, this module adds word splitting and quoting.

To keep the prompt clean and responsive, stderr is discarded and the process exits after at most `LIMIT_S` seconds.
"""

from __future__ import annotations

import contextlib
import os
import re
import string
import sys
import threading
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any, ClassVar, NoReturn

import click
from click.shell_completion import (
    BashComplete,
    CompletionItem,
    FishComplete,
    ShellComplete,
    ZshComplete,
    add_completion_class,
    get_completion_class,
    shell_complete,
)

from raftkv.cli.common.ranges import argument_bytes, argument_text

# The environment variable that requests completion.
VARIABLE = "_RAFTKV_COMPLETE"
LIMIT_S = 1.0
"""The timeout for the whole completion, including requests to the cluster."""

# The script reads lines of the form `type,value`. The type "plain" is a literal completion; "dir" and "file" make bash
# complete a path. The script passes bash's COMP_WORDBREAKS to raftkv as COMP_BREAKS.
_BASH_SCRIPT = """\
%(complete_func)s() {
    local line
    COMPREPLY=()
    while IFS= read -r line; do
        case $line in
            plain,*) COMPREPLY+=("${line#plain,}") ;;
            dir,*) compopt -o dirnames ;;
            file,*) compopt -o default ;;
        esac
    done < <(COMP_LINE="${COMP_LINE:0:COMP_POINT}" COMP_BREAKS="$COMP_WORDBREAKS" %(complete_var)s=bash_complete \\
        "$1" 2>/dev/null)
}
complete -o nosort -F %(complete_func)s %(prog_name)s
"""


@click.command("completion")
@click.argument("shell", type=click.Choice(["bash", "zsh", "fish"]))
def command(shell: str) -> None:
    """Print a script that makes your shell complete commands, options, keys, queues and nodes.

    For bash, add this line to ~/.bashrc:

        eval "$(raftkv completion bash)"

    For zsh, add this line to ~/.zshrc, after compinit:

        eval "$(raftkv completion zsh)"

    For fish, run these commands once:

        mkdir -p ~/.config/fish/completions

        raftkv completion fish > ~/.config/fish/completions/raftkv.fish

    Keys, queues and members are completed only if the cluster responds within 0.3 s. Keys are not completed if more
    than 1,000 keys match.
    """
    root = click.get_current_context().find_root().command
    completion_class = get_completion_class(shell)
    assert completion_class is not None
    click.echo(completion_class(root, {}, "raftkv", VARIABLE).source(), nl=False)


def print_completions(root: click.Command) -> NoReturn:
    """Print the completions, and exit at once, without closing the connections to the cluster."""
    devnull_fd = os.open(os.devnull, os.O_WRONLY)
    os.dup2(devnull_fd, 2)
    os.close(devnull_fd)
    threading.Timer(LIMIT_S, os._exit, [1]).start()
    exit_code = 1
    with contextlib.suppress(Exception):
        exit_code = shell_complete(root, {}, "raftkv", VARIABLE, os.environ[VARIABLE])
        sys.stdout.flush()
    os._exit(exit_code)


# ---- bash ----


@dataclass(frozen=True, slots=True)
class Word:
    """A word on the command line, possibly only partly typed."""

    text: str
    """The word after quote and escape removal, as a command would receive it."""
    quote: str = ""
    """The opening quote that has not been closed yet: `'`, `"` or `$'`. Empty if no quote is open."""
    kept_prefix: str = ""
    """The prefix of `text` that bash leaves in place when it inserts a completion, such as "a:" in "a:b"."""


# Matches the text after a backslash inside $'…'. The groups are: hex digits, octal digits, any other character.
_ESCAPE = re.compile(r"x([0-9a-fA-F]{1,2})|([0-7]{1,3})|(.)", re.DOTALL)
_LETTER_ESCAPES = {"n": "\n", "t": "\t", "r": "\r", "a": "\a", "b": "\b", "f": "\f", "v": "\v", "e": "\x1b"}
_SAFE_CHARACTERS = frozenset(string.ascii_letters + string.digits + "_-./:=@%+,")


def words_of(line: str, breaks: str) -> list[Word]:
    """Split a line into words as bash does. The last word is the one to complete, and may be empty.

    Args:
        breaks: the characters in bash's COMP_WORDBREAKS. A completion replaces only the text after the last break
            character. For example, if ":" is a break character, only the "b" of "a:b" is replaced.
    """
    words: list[Word] = []
    position = 0
    # Collect the text as bytes, because an escape inside $'…' may encode only part of a multi-byte character.
    text = b""
    kept_prefix = b""
    quote = ""
    in_word = False
    while position < len(line):
        character = line[position]
        position += 1
        if quote == "'" or (quote and character != "\\"):
            if character == quote[-1]:
                quote = ""
            else:
                text += argument_bytes(character)
        elif character == "\\":
            if quote == "$'":
                match = _ESCAPE.match(line, position)
                if match is None:
                    # The command line ends with this backslash, so the escape sequence is incomplete.
                    break
                position = match.end()
                hex_digits, octal_digits, letter = match.groups()
                byte_value = int(hex_digits, 16) if hex_digits else int(octal_digits, 8) if octal_digits else None
                text += (
                    argument_bytes(_LETTER_ESCAPES.get(letter, letter))
                    if byte_value is None
                    else bytes([byte_value & 255])
                )
            else:
                escaped = line[position : position + 1]
                position += 1
                text += argument_bytes(escaped if not quote or escaped in '"\\$`' else f"\\{escaped}")
            in_word = True
        elif character in " \t\n":
            if in_word:
                words.append(Word(argument_text(text)))
            text = b""
            kept_prefix = b""
            in_word = False
            continue
        elif character in "'\"":
            # Bash replaces only the text after an opening quote.
            quote = character
            kept_prefix = text
        elif character == "$" and line[position : position + 1] == "'":
            quote = "$'"
            kept_prefix = text
            position += 1
        else:
            text += argument_bytes(character)
            if character in breaks:
                kept_prefix = text
        in_word = True
    return [*words, Word(argument_text(text), quote, argument_text(kept_prefix))]


def quoted(text: str, quote: str = "") -> str | None:
    """Escape `text` for insertion into a bash command line.

    Args:
        quote: the unclosed quote before `text`, or "" if there is none.
    Returns:
        The escaped text, or None if `text` contains a character that cannot be represented inside `quote`.
    """
    if quote == "'":
        return text if text.isprintable() and "'" not in text else None
    if quote == '"':
        # Inside double quotes, "!" starts a history expansion and cannot be escaped cleanly.
        return re.sub(r'(["\\$`])', r"\\\1", text) if text.isprintable() and "!" not in text else None
    if quote:
        return "".join(_escaped(character) for character in text)
    return "".join(_quoted_part(part) for part in re.findall(r"[^\W\d_]+|.", text, re.DOTALL))


def _quoted_part(part: str) -> str:
    """Escape `part` for use outside quotes. `part` is either a run of letters or a single other character."""
    if all(character in _SAFE_CHARACTERS or character.isalpha() for character in part):
        return part
    return f"\\{part}" if part.isprintable() else f"$'{_escaped(part)}'"


def _escaped(character: str) -> str:
    """Escape a character for use inside $'…'."""
    if character in "'\\":
        return f"\\{character}"
    if character.isprintable():
        return character
    # Use octal, because a \x escape could absorb a following hex digit.
    return "".join(f"\\{byte:03o}" for byte in argument_bytes(character))


class _Bash(BashComplete):
    """Extends click's bash completion to quote special characters and to handle word breaks such as colons."""

    source_template: ClassVar[str] = _BASH_SCRIPT

    def get_completion_args(self) -> tuple[list[str], str]:
        words = words_of(os.environ["COMP_LINE"], os.environ.get("COMP_BREAKS", ""))
        self._word = words[-1]  # the word to complete
        return [word.text for word in words[1:-1]], self._word.text

    def get_completions(self, args: list[str], incomplete: str) -> list[CompletionItem[Any]]:
        return list(self._quote_items(super().get_completions(args, incomplete)))

    def _quote_items(self, items: list[CompletionItem[Any]]) -> Iterator[CompletionItem[Any]]:
        word = self._word
        # For a word like "--output=js", click returns only "json", so the option's name must be put back in front.
        option, equals, _ = word.text.partition("=")
        for item in items:
            if item.type != "plain":
                yield item
                continue
            value = str(item.value)
            if equals and option.startswith("-") and not value.startswith("-"):
                value = f"{option}={value}"
            completion = (
                quoted(value.removeprefix(word.kept_prefix), word.quote) if value.startswith(word.kept_prefix) else None
            )
            if completion is not None:
                yield CompletionItem(completion)


# ---- zsh and fish ----


class _PrintableOnlyComplete(ShellComplete):
    """Omits completions that contain an unprintable character.

    zsh and fish quote completions themselves, but a line break would split a completion in two.
    """

    def get_completions(self, args: list[str], incomplete: str) -> list[CompletionItem[Any]]:
        return [item for item in super().get_completions(args, incomplete) if str(item.value).isprintable()]


class _Zsh(_PrintableOnlyComplete, ZshComplete):
    pass


class _Fish(_PrintableOnlyComplete, FishComplete):
    pass


for _completion_class in (_Bash, _Zsh, _Fish):
    add_completion_class(_completion_class)
