"""Array files are valid safetensors files, and any corruption is detected."""

import errno
import os
import re
import stat
import tracemalloc

import ml_dtypes
import numpy as np
import pytest

import gradquorum as gq
from gradquorum.core.checkpoint import container
from gradquorum.core.checkpoint.files import read_arrays, write_arrays

ARRAYS = {
    "odd": np.arange(3, dtype=np.uint8),
    "scalar": np.array(2.5),
    "empty": np.zeros((0, 4), np.float16),
    "flags": np.array([True, False]),
    "transposed": np.arange(6, dtype=np.float32).reshape(2, 3).T,
    "big-endian": np.arange(3, dtype=">i8"),
    "größe": np.broadcast_to(np.int16(7), (2, 2)),
}


@pytest.fixture
def path(tmp_path):
    return tmp_path / "arrays.safetensors"


def assert_same(got, expected):
    assert got.keys() == expected.keys()
    for name, array in expected.items():
        assert (got[name].dtype.name, got[name].shape) == (array.dtype.name, array.shape)
        assert got[name].tolist() == array.tolist()


def test_arrays_and_metadata_round_trip(path):
    arrays = {**ARRAYS, "brain": np.array([[1.5, -2]], ml_dtypes.bfloat16).T, "complex": np.array([1j], np.complex64)}
    checksum = write_arrays(path, arrays, {"note": "é"})
    got, metadata = read_arrays(path)
    assert_same(got, arrays)
    assert metadata == {"note": "é", container.CHECKSUM: checksum}


def test_safetensors_package_reads_the_file(path):
    load_file = pytest.importorskip("safetensors.numpy").load_file
    write_arrays(path, ARRAYS, {})
    assert_same(load_file(path), ARRAYS)


def test_file_without_a_checksum_is_rejected(path):
    pytest.importorskip("safetensors.numpy").save_file({"a": np.ones(1)}, path)
    with pytest.raises(gq.InvalidArgumentError, match="no checksum"):
        read_arrays(path)


@pytest.mark.parametrize("transposed", [False, True])
def test_writing_makes_no_copy_of_an_array(path, transposed):
    array = np.arange(1 << 21, dtype=np.float64).reshape(1024, -1)
    array = array.T if transposed else array
    tracemalloc.start()
    try:
        write_arrays(path, {"a": array}, {})
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak < array.nbytes / 3
    np.testing.assert_array_equal(read_arrays(path).arrays["a"], array)


@pytest.mark.parametrize(
    ("arrays", "metadata", "words"),
    [
        ({"a": np.ones(1, np.complex128)}, {}, "a: expected a dtype"),
        ({"a": np.array([None])}, {}, "a: expected a dtype"),
        ({"a": [1.0]}, {}, "a: expected a NumPy array"),
        ({"__metadata__": np.ones(1)}, {}, "as a name"),
        ({"\ud800": np.ones(1)}, {}, "UTF-8"),
        ({}, {"step": 1}, "expected strings"),
    ],
)
def test_unsupported_content_is_rejected_before_writing(path, arrays, metadata, words):
    with pytest.raises(gq.InvalidArgumentError, match=words):
        write_arrays(path, arrays, metadata)
    assert os.listdir(path.parent) == []


@pytest.mark.slow
def test_header_size_limit_matches_safetensors(path):
    load_file = pytest.importorskip("safetensors.numpy").load_file
    room = container.MAX_HEADER_BYTES - len('{"__metadata__":{"crc32":"00000000","a":""}}')
    write_arrays(path, {}, {"a": "x" * room})
    with pytest.raises(gq.InvalidArgumentError, match="at most 100,000,000 bytes"):
        write_arrays(path, {}, {"a": "x" * (room + 1)})
    assert load_file(path) == read_arrays(path).arrays == {}


@pytest.mark.posix(reason="Windows syncs no folder")
@pytest.mark.parametrize(("code", "warns"), [(errno.EINVAL, False), (errno.ENOTSUP, False), (errno.EIO, True)])
def test_failed_folder_fsync_does_not_fail_the_write(path, monkeypatch, caplog, code, warns):
    def fsync(descriptor):
        if stat.S_ISDIR(os.fstat(descriptor).st_mode):
            raise OSError(code, os.strerror(code))

    monkeypatch.setattr(os, "fsync", fsync)
    write_arrays(path, ARRAYS, {})
    assert_same(read_arrays(path).arrays, ARRAYS)
    assert ("was not synced" in caplog.text) == warns


def test_flipped_bit_or_wrong_length_raises_an_error_naming_the_file(path):
    write_arrays(path, {"a": np.ones(1), "none": np.ones((0, 2))}, {"note": "x"})
    whole = path.read_bytes()
    flipped = [(int.from_bytes(whole) ^ 1 << bit).to_bytes(len(whole)) for bit in range(8 * len(whole))]
    for content in [*flipped, *(whole[:length] for length in range(len(whole))), whole + b"\0"]:
        path.unlink()
        path.write_bytes(content)
        with pytest.raises(gq.InvalidArgumentError, match=f"{re.escape(str(path))}.*damaged"):
            read_arrays(path)
