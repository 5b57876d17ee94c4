"""Rewrites the assertions of old tests on the wording of a message, which is not part of the compatibility promise."""

import ast
import re

_MESSAGE = re.compile(r"str\(.*\)|caplog\.text|.*\.(message|getMessage\(\)|stderr|err|__notes__\[-?\d\])")
"""The expressions whose value is an error message, a log or the standard error of a command."""


def _conditions(test):
    """Yield the parts of an assertion that must each be true."""
    if isinstance(test, ast.BoolOp) and isinstance(test.op, ast.And):
        for value in test.values:
            yield from _conditions(value)
    else:
        yield test


def _searched_message(condition):
    """Return `message` if the condition is ``words in message``, and None otherwise."""
    match condition:
        case ast.Compare(ops=[ast.In()], comparators=[message]) if _MESSAGE.fullmatch(ast.unparse(message)):
            return message
    return None


def ignore_wording(source):
    """Make each ``assert words in message`` check only that the message is not empty. Line numbers do not change."""
    line_starts = [0, *(found.end() for found in re.finditer(b"\n", source))]
    edits = []
    for node in ast.walk(ast.parse(source)):
        if not isinstance(node, ast.Assert):
            continue
        for condition in _conditions(node.test):
            if message := _searched_message(condition):
                start = line_starts[condition.lineno - 1] + condition.col_offset
                end = line_starts[condition.end_lineno - 1] + condition.end_col_offset
                padding = "\n" * (condition.end_lineno - condition.lineno)
                edits.append((start, end, f"bool({ast.unparse(message)}{padding})".encode()))
    for start, end, text in sorted(edits, reverse=True):
        source = source[:start] + text + source[end:]
    return source
