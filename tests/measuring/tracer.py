"""Pytest plugin that puts the tracer of coverage.py back after a test has replaced it."""

import sys

import pytest


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call():
    tracer = sys.gettrace()
    try:
        return (yield)
    finally:
        if sys.gettrace() is not tracer:
            sys.settrace(tracer)
