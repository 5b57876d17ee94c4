"""The files of `gradquorum demo`: input texts in various encodings and formats, and the output vectors."""

import bz2
import errno
import gzip
import io
import lzma
import os
import re
import tarfile
import unicodedata
import zipfile

import numpy as np
import pytest

from gradquorum.cli import main
from gradquorum.cli.demo.text_file import MAX_BYTES, read_text
from gradquorum.cli.demo.vector_file import write_vectors
from gradquorum.cli.demo.words import split_words
from gradquorum.core.system.support import is_windows
from tests.support import TEXT

QUICK = ["--dim", "4", "--epochs", "1", "--straggler", "0", "--compare", "0", "--workers", "1"]
GERMAN = TEXT.replace("word", "größe")
UTF8 = GERMAN.encode()


@pytest.fixture
def demo(tmp_path, capsys):
    """Return a function that runs the demo on a file with the given bytes, and returns status, stdout and stderr."""

    def run(data, *arguments):
        (tmp_path / "text").write_bytes(data)
        return main(["demo", "--text", str(tmp_path / "text"), *QUICK, *map(str, arguments)]), *capsys.readouterr()

    return run


def assert_learns_german(result):
    status, out, err = result
    assert (status, err) == (0, "")
    assert re.match(r"3,000 words of .*, 50 different", out)
    assert re.search(r"^  größe\d\d  größe\d\d, ", out, re.MULTILINE)


def error_line(result):
    status, out, err = result
    assert (status, out, err.count("\n")) == (2, "", 1)
    return err


def zipped(name):
    with zipfile.ZipFile(buffer := io.BytesIO(), "w") as archive:
        archive.writestr(name, UTF8)
    return buffer.getvalue()


def sentences(first, length, separator):
    """Return the words of TEXT in the script that starts at code point `first`, with eight words per line."""
    words = [chr(first + int(word[4:]) % 40) * length for word in TEXT.split()]
    return "\n".join(separator.join(words[i : i + 8]) for i in range(0, len(words), 8)).encode()


SAVED = {
    **{name: f"\ufeff{GERMAN}".encode(name) for name in ("utf-8", "utf-16-le", "utf-16-be", "utf-32-le", "utf-32-be")},
    "gzip": gzip.compress(UTF8, mtime=0),
    "bzip2": bz2.compress(UTF8),
    "xz": lzma.compress(UTF8, preset=0),
    "gzip of UTF-16": gzip.compress(GERMAN.encode("utf-16"), mtime=0),
    "decomposed": unicodedata.normalize("NFD", GERMAN).encode(),
    "CR LF": UTF8.replace(b" ", b"\r\n"),
    "CR": UTF8.replace(b" ", b"\r"),
    "stray NUL": UTF8.replace(b" ", b"\0 ", 3),
}


@pytest.mark.parametrize("form", SAVED)
def test_text_gives_the_same_words_in_every_encoding_and_compression(demo, form):
    assert_learns_german(demo(SAVED[form]))


@pytest.mark.parametrize("encoding", ["cp1252", "utf-16-le", "utf-16-be", "utf-32-le", "utf-32-be"])
def test_unmarked_encoding_is_rejected_and_the_suggested_option_works(demo, encoding):
    data = GERMAN.encode(encoding)
    cure = re.search(r"--encoding \S+", error_line(demo(data)))[0]
    assert_learns_german(demo(data, *cure.split()))


REFUSED = {
    "is a zip archive; unpack it": zipped("text.txt"),
    "is an office document or e-book; save it as plain text": zipped("[Content_Types].xml"),
    "is a tar archive; unpack it": gzip.compress(tarfile.TarInfo("text.txt").tobuf() + UTF8, mtime=0),
    "is a PDF document": b"%PDF-1.7\n" + UTF8,
    "is an RTF document": b"{\\rtf1 " + UTF8,
    "is compressed with zstd": b"\x28\xb5\x2f\xfd" + UTF8,
    "is compressed twice": gzip.compress(SAVED["xz"], mtime=0),
    "damaged (Compressed file ended": SAVED["gzip"][:-100],
    "damaged (Corrupt input": SAVED["xz"][:100] + bytes(100) + SAVED["xz"][200:],
    "is UTF-8 with invalid bytes (the first is byte 9)": UTF8[:9] + b"\xff" + UTF8[9:],
    "is not utf-16-le text": SAVED["utf-16-le"][:-1],
    "is not UTF-8 text (byte 5)": b"spam \xf0\x9f",
    "is a binary file": np.random.default_rng(0).bytes(10_000),
    "is empty": " \r\n".encode("utf-16"),
}


@pytest.mark.parametrize("words", REFUSED)
def test_unreadable_file_is_rejected_in_one_line_with_the_cause(demo, words):
    assert words in error_line(demo(REFUSED[words]))


@pytest.mark.parametrize("name", ["klingon", "hex", ""])
def test_unknown_encoding_is_rejected(demo, name):
    assert "expected a text encoding" in error_line(demo(UTF8, "--encoding", name))


@pytest.mark.parametrize(("first", "length"), [(0x4E00, 1), (0x3042, 2), (0x0E01, 4)], ids=["Han", "kana", "Thai"])
def test_script_without_spaces_is_accepted_only_if_segmented(demo, first, length):
    assert "no spaces between its words" in error_line(demo(sentences(first, length, "") * 2))
    status, out, _ = demo(sentences(first, length, " "))
    assert status == 0
    assert re.match(r"3,000 words of .*, 40 different", out)


@pytest.mark.parametrize(
    ("text", "words"),
    [
        (unicodedata.normalize("NFD", "Ungültig für 한국어"), "ungültig für 한국어"),
        ("हिन्दी एक भाषा है।", "हिन्दी एक भाषा है"),
        ("தமிழ் كَتَبَ שָׁלוֹם", "தமிழ் كَتَبَ שָׁלוֹם"),
        ("don't don\u2019t don\u02bct \u2018quoted\u2019", "don't don't don't quoted"),
        ("o\ufb03ce hy\u00adphen no\u00a0break zero\u200bwidth", "office hyphen no break zero width"),
        ("Python\u2122 note\u00b2 \uff21\uff22 \u0130stanbul", "python note ab istanbul"),
        ("\x1b[31mred\x1b[0m b\bbo\bol\bld\bd", "red bold"),
        ("__init__ utf_8 x 3", "__init__ utf_8"),
    ],
)
def test_split_words_normalizes_words_and_keeps_them_whole(text, words):
    assert split_words(text) == words.split()


@pytest.mark.parametrize("marks", ["\u0301\u0316", "\uff9e\u0316", "\u0301\u00ad\u0316"], ids=ascii)
def test_long_run_of_combining_marks_is_cut_because_normalizing_it_is_quadratic(marks):
    first, second = split_words(f"xx{marks * 1000} word")
    assert (len(first), second) == (32, "word")


@pytest.mark.parametrize("pack", [bytes, gzip.compress])
def test_size_limit_applies_after_decompression_and_drops_a_split_character(tmp_path, pack):
    (tmp_path / "text").write_bytes(pack(("a" + "é" * (MAX_BYTES // 2 + 10)).encode()))
    assert read_text(tmp_path / "text") == ("a" + "é" * (MAX_BYTES // 2 - 1), True)


# The vectors


def test_seed_may_exceed_an_int64(demo):
    assert_learns_german(demo(UTF8, "--seed", 2**63))


@pytest.mark.parametrize(("name", "unpack"), [("vectors.txt", bytes), ("vectors.txt.gz", gzip.decompress)])
def test_output_has_the_vectors_whose_neighbors_were_printed(demo, tmp_path, name, unpack):
    status, out, _ = demo(UTF8, "--output", tmp_path / name)
    header, *lines = unpack((tmp_path / name).read_bytes()).decode().splitlines()
    assert (status, header, len(lines)) == (0, "50 4", 50)
    words = [line.split(" ")[0] for line in lines]
    vectors = np.array([line.split(" ")[1:] for line in lines], np.float32)
    vectors /= np.linalg.norm(vectors, axis=1, keepdims=True)
    word, neighbours = re.search(r"^  (größe\d\d)  (.*)$", out, re.MULTILINE).groups()
    assert [words[i] for i in np.argsort(-vectors @ vectors[words.index(word)])[1:7]] == neighbours.split(", ")
    assert sorted(os.listdir(tmp_path)) == ["text", name]


@pytest.mark.parametrize(
    ("name", "words"),
    [
        ("missing/vectors", "No such file or directory"),
        (".", "It is a folder"),
        ("text/vectors", "No such file or directory" if is_windows() else "Not a directory"),
        ("text", "it would overwrite --text"),
        pytest.param("v" * 300, "too long", id="long", marks=pytest.mark.posix),
    ],
)
def test_bad_output_is_rejected_before_training(demo, tmp_path, name, words):
    assert words in error_line(demo(UTF8, "--output", tmp_path / name))
    assert os.listdir(tmp_path) == ["text"]
    assert (tmp_path / "text").read_bytes() == UTF8


@pytest.mark.posix
def test_output_is_rejected_in_a_study_and_for_a_pipe(demo, tmp_path):
    os.mkfifo(tmp_path / "pipe")
    assert "not a regular file" in error_line(demo(UTF8, "--output", tmp_path / "pipe"))
    assert "a study keeps no vectors" in error_line(demo(UTF8, "--output", tmp_path / "v", "--study", tmp_path))


def test_failed_output_write_keeps_the_old_file(demo, tmp_path, monkeypatch):
    def full(_):
        raise OSError(errno.ENOSPC, "No space left on device")

    (tmp_path / "vectors").write_text("old")
    monkeypatch.setattr(os, "fsync", full)
    status, _, err = demo(UTF8, "--output", tmp_path / "vectors")
    assert (status, err.count("\n")) == (2, 1)
    assert "No space left on device" in err
    assert (tmp_path / "vectors").read_text() == "old"
    assert sorted(os.listdir(tmp_path)) == ["text", "vectors"]


@pytest.mark.posix
def test_output_is_lossless_and_keeps_the_symlink_and_permissions(tmp_path):
    (tmp_path / "old").touch(0o600)
    (tmp_path / "link").symlink_to("old")
    vectors = np.random.default_rng(0).standard_normal((1, 100), np.float32)
    write_vectors(tmp_path / "link", ["word"], vectors)
    np.testing.assert_array_equal(np.array((tmp_path / "old").read_text().split()[3:], np.float32), vectors[0])
    assert (tmp_path / "old").stat().st_mode & 0o777 == 0o600
