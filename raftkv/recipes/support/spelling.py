"""Tells a misspelling of a field's name from the name of another field."""

from __future__ import annotations

import re
from typing import Final, TypeVar

_Sequence = TypeVar("_Sequence", str, list[str])
_SEPARATORS: Final = re.compile(r"[-_.\s]")
# A word ends at a separator, before a capital other than the last letter of `MiB`, and at either end of a number.
_WORD_BREAKS: Final = re.compile(r"[-_.\s]+|(?<=[a-z])(?<![KMGT]i)(?=[A-Z])|(?<=\d)(?=\D)|(?<=\D)(?=\d)")
# One letter turns a name of this length into many others that are in use, as in `rps` and `qps`.
_SHORT_NAME_LETTERS: Final = 3
# A word of this length is a label, as in `offset_x`, `greeting_en` and `rx_limit`.
_LABEL_LETTERS: Final = 2
# These units are no labels, so a word that resembles one of them and is no unit is a mistake.
_COMMON_UNITS: Final = ("ms", "kb", "mb")
# These are the units, and a few other terms that differ from each other in one letter.
_TERMS: Final = re.compile(
    r"([nuµμmckgtp]|[kmgtp]i)?(s|b|m|g|w|hz|wh|bps|sec|second|bit|byte)|[kmgtp]i"
    r"|[rqtf]p[smhd]|[cgtn]pu|https?|wss?|[gs]et"
)


def is_misspelling(written: str, declared: str) -> bool:
    """Return whether `written` differs from `declared` only by case, separators or one mistyped letter.

    A letter is mistyped if it is wrong, missing, surplus or swapped with its neighbour. Another digit, unit or label
    makes another name, and so does another letter in a very short name.
    """
    ours, theirs = _letters(written), _letters(declared)
    if ours == theirs:
        return True
    surplus, lacking = _without_common_ends(ours, theirs)
    is_swap = len(surplus) == 2 and surplus == lacking[::-1]
    if not is_swap and max(len(surplus), len(lacking)) > 1:
        return False
    if (surplus + lacking).isdigit() or max(len(ours), len(theirs)) <= _SHORT_NAME_LETTERS:
        return False
    match _without_common_ends(_words(written), _words(declared)):
        case [word], [declared_word]:
            return not _are_distinct_words(word, declared_word)
        case ([_], []) | ([], [_]):
            # One name has a word of one letter more, as `timeout_s` has beside `timeout`.
            return False
        case _:
            return True


def _are_distinct_words(written: str, declared: str) -> bool:
    if _TERMS.fullmatch(_singular(written)) and _TERMS.fullmatch(_singular(declared)):
        return _singular(written) != _singular(declared)
    is_label = max(len(written), len(declared)) <= _LABEL_LETTERS and declared not in _COMMON_UNITS
    return is_label and written != declared[::-1]


def _singular(word: str) -> str:
    return re.sub(r"(sec|second|bit|byte|pu)s$", r"\1", word)


def _letters(name: str) -> str:
    return _SEPARATORS.sub("", name).casefold()


def _words(name: str) -> list[str]:
    return [word.casefold() for word in _WORD_BREAKS.split(name) if word]


def _without_common_ends(first: _Sequence, second: _Sequence) -> tuple[_Sequence, _Sequence]:
    """Return what is left of two sequences without their common beginning and their common end."""
    while first and second and first[0] == second[0]:
        first, second = first[1:], second[1:]
    while first and second and first[-1] == second[-1]:
        first, second = first[:-1], second[:-1]
    return first, second
