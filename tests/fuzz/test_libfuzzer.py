"""Short runs of the C++ core's libFuzzer targets. For a longer run, use `make fuzz FUZZ_SECONDS=3600`."""

import pytest

from tests.fuzz import libfuzzer

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

SECONDS = 10


@pytest.fixture(scope="module")
def built():
    clang = libfuzzer.find_clang()
    if clang is None:
        pytest.skip("there is no clang++, which libFuzzer comes with")
    libfuzzer.build(clang)


def test_all_fuzz_targets_are_discovered():
    assert libfuzzer.TARGETS == ["adam", "compaction", "dense", "keyed", "merge", "order", "scan", "table"]


@pytest.mark.parametrize("fuzzer", libfuzzer.TARGETS)
def test_fuzzed_core_matches_the_reference_model(built, fuzzer):
    assert libfuzzer.run(fuzzer, SECONDS) > 2 * libfuzzer.NUM_SEEDS
