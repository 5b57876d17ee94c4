"""Transparent huge pages for PyTorch's tensors, which avoid most page faults in large tables."""

from __future__ import annotations

import multiprocessing
import os
from concurrent.futures import ProcessPoolExecutor
from unittest import mock

VARIABLE = "THP_MEM_ALLOC_ENABLE"
"""PyTorch reads this variable once, when it allocates its first tensor."""


def process_with() -> ProcessPoolExecutor:
    """Start a process in which PyTorch uses huge pages."""
    return _process("1")


def process_without() -> ProcessPoolExecutor:
    """Start a process in which PyTorch uses ordinary pages."""
    return _process("0")


def _process(setting: str) -> ProcessPoolExecutor:
    with mock.patch.dict(os.environ, {VARIABLE: setting}):
        process = ProcessPoolExecutor(1, multiprocessing.get_context("spawn"))
        process.submit(int).result()
    return process
