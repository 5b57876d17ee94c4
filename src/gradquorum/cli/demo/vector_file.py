"""Writes word vectors in word2vec's text format."""

from __future__ import annotations

import contextlib
import errno
import importlib
import os
import stat
import tempfile
from collections.abc import Sequence
from pathlib import Path

from gradquorum.cli.demo.model import Floats
from gradquorum.core.checkpoint.files import replacing

_COMPRESSIONS = {".gz": "gzip", ".bz2": "bz2", ".xz": "lzma"}  # gensim detects the compression by these suffixes.


def check_writable(path: Path) -> None:
    """Check that `write_vectors` can write to a path, without leaving a file behind.

    Raises:
        OSError: the path is not writable; `strerror` says why.
    """
    with contextlib.suppress(FileNotFoundError):
        if not stat.S_ISREG(path.stat().st_mode):  # A device or a pipe must not be replaced.
            raise OSError(errno.EINVAL, "It is a folder" if path.is_dir() else "It is not a regular file")
        os.close(os.open(path, os.O_WRONLY))
    tempfile.TemporaryFile(dir=path.resolve().parent).close()


def write_vectors(path: Path, words: Sequence[str], vectors: Floats) -> None:
    """Write a UTF-8 file: a header line with the number of words and the vector size, then one line per word.

    The file is replaced atomically, and keeps its permissions. A symbolic link is followed.

    Raises:
        OSError: the file could not be written. An existing file is left unchanged.
    """
    module, existed = _COMPRESSIONS.get(path.suffix), path.exists()
    mode = stat.S_IMODE(path.stat().st_mode) if existed else 0o666
    with (
        replacing(str(path.resolve()), mode=mode, suffix=".gradquorum.tmp") as file,
        importlib.import_module(module).open(file, "wb") if module else contextlib.nullcontext(file) as out,
    ):
        out.write(f"{len(words)} {vectors.shape[1]}\n".encode())
        for word, row in zip(words, vectors, strict=True):
            # Nine significant digits round-trip every float32.
            numbers = " ".join(f"{number:.9g}" for number in row.tolist())
            out.write(f"{word} {numbers}\n".encode())
    if existed:  # The umask may have narrowed the mode.
        path.chmod(mode)
