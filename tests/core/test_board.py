"""A read of a `Board` is valid only if no write overlapped it."""

import os

import pytest

import gradquorum as gq
from gradquorum.core.system.board import Board

pytestmark = pytest.mark.linux(reason="it looks at /proc")


@pytest.mark.parametrize("fails", [False, True])
def test_read_is_retried_after_an_overlapping_write(fails):
    def read(note):
        if not note:
            with board:
                board.post(b"new")
            if fails:
                raise gq.UnavailableError("gone")
        return note

    board = Board(lambda: None)
    assert board.read(read) == b"new"


def test_read_waits_for_a_write_unless_the_writer_is_dead(monkeypatch):
    def finish(_):
        board.post(b"whole")
        board.__exit__()

    board = Board(lambda: None)
    with monkeypatch.context() as patch:
        patch.setattr("time.sleep", finish)
        with board:
            assert board.read(bytes) == b"whole"
        patch.setattr(os.path, "exists", lambda _: False)
        with board, pytest.raises(gq.UnavailableError, match="has died"):
            board.read(bytes)
