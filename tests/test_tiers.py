"""CI keeps every test on each of its targets, unless the test is marked `long` or `soak_only`."""

import pytest

from tests import tiers

MATRIX = """
import pytest

@pytest.fixture(params=["local", "process", "ray"])
def target(request): ...

@pytest.fixture(params=["reference", "native"])
def engine(request): ...

@pytest.mark.parametrize("n", range(5))
def test_policy(target, engine, n): ...

@pytest.mark.arithmetic
@pytest.mark.parametrize("n", range(5))
def test_sum(target, engine, n): ...

@pytest.mark.parametrize("n", [1, pytest.param(2, marks=pytest.mark.slow), pytest.param(3, marks=pytest.mark.long),
                               pytest.param(4, marks=pytest.mark.soak)])
def test_loop(n, repeats):
    print("count", repeats(1000))

@pytest.mark.one_case
@pytest.mark.parametrize("n", range(5))
def test_costly(n): ...

@pytest.mark.one_case
@pytest.mark.parametrize("n", [1, pytest.param(2, marks=pytest.mark.representative), 3])
def test_chosen(n): ...

@pytest.mark.no_ray
def test_internals(target): ...

@pytest.mark.long
def test_long(target, engine): ...

@pytest.mark.soak_only
def test_longest(): ...
"""


@pytest.fixture
def suite(pytester, monkeypatch):
    monkeypatch.setattr(tiers, "DEFAULT_ENGINE", "native")
    markers = [
        "arithmetic",
        "extra_libraries",
        "frameworks",
        "long",
        "no_ray",
        "one_case",
        "optimizers",
        "quick",
        "ray",
        "reference",
        "representative",
        "slow",
        "soak",
        "soak_only",
        "timeout",
    ]
    pytester.makeini("[pytest]\nmarkers =\n" + "".join(f"    {name}\n" for name in markers))
    pytester.makepyfile(test_matrix=MATRIX)
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    return pytester


def run(suite, *arguments):
    return suite.runpytest_inprocess(*arguments, plugins=[tiers])


def collect(suite, *arguments):
    result = run(suite, "--collect-only", "-q", *arguments)
    return [line.partition("::")[2] for line in result.outlines if "::" in line]


def count(cases, start):
    return sum(case.startswith(start) for case in cases)


@pytest.mark.parametrize(
    ("tier", "expected"),
    [
        ("quick", {"local-native": 5, "local-reference": 0, "process-native": 1, "process-reference": 0, "ray": 0}),
        ("ci", {"local-native": 5, "local-reference": 1, "process-native": 1, "process-reference": 0, "ray": 1}),
        ("long", {"local-native": 5, "local-reference": 1, "process-native": 1, "process-reference": 0, "ray": 1}),
        ("soak", {"local-native": 5, "local-reference": 5, "process-native": 5, "process-reference": 5, "ray": 5}),
    ],
)
def test_each_tier_selects_its_part_of_the_target_and_engine_matrix(suite, tier, expected):
    cases = collect(suite, "--tier", tier)
    assert {place: count(cases, f"test_policy[{place}") for place in expected} == expected
    assert count(cases, "test_sum[local-reference") == 5
    assert count(cases, "test_loop") == tiers.TIERS.index(tier) + 1


@pytest.mark.parametrize(("tier", "expected"), [("ci", (1, 0, 0)), ("long", (5, 4, 0)), ("soak", (5, 5, 1))])
def test_expensive_cases_run_only_in_the_later_tiers(suite, tier, expected):
    cases = collect(suite, "--tier", tier)
    assert (count(cases, "test_costly"), count(cases, "test_long["), count(cases, "test_longest")) == expected


def test_one_case_is_the_representative_or_else_the_last(suite):
    cases = collect(suite, "--tier", "ci", "-k", "costly or chosen or (policy and process)")
    assert cases == ["test_policy[process-native-4]", "test_costly[4]", "test_chosen[2]"]


def test_renaming_tests_does_not_change_which_cases_run(suite):
    before = collect(suite, "--tier", "ci")
    suite.makepyfile(test_matrix=MATRIX.replace("def test_", "def test_renamed_"))
    assert collect(suite, "--tier", "ci") == [case.replace("test_", "test_renamed_") for case in before]


def test_no_ray_removes_only_the_case_on_ray(suite):
    assert collect(suite, "--tier", "soak", "-k", "internals") == ["test_internals[local]", "test_internals[process]"]


def test_quick_pytorch_files_exist():
    assert [file for file in tiers.QUICK_TORCH_FILES if not file.is_file()] == []


def test_later_stages_run_exactly_the_cases_that_the_quick_tier_omits(suite):
    stages = (
        collect(suite)
        + collect(suite, "--tier=ci", "-m", "not quick and not ray")
        + collect(suite, "--tier=ci", "-mray")
    )
    assert sorted(stages) == sorted(collect(suite, "--tier", "ci"))


def test_quick_tier_runs_only_unmarked_tests_of_the_listed_pytorch_files(suite, monkeypatch):
    chosen = """
        import pytest

        def test_plain(): ...

        @pytest.mark.slow
        def test_slow(): ...

        @pytest.mark.extra_libraries
        def test_library(): ...
        """
    other = "print('imported')\ndef test_other(): ..."
    file = suite.makepyfile(**{"adapter/test_chosen": chosen, "adapter/test_other": other})
    monkeypatch.setattr(tiers, "TORCH_FOLDER", file.parent)
    monkeypatch.setattr(tiers, "FRAMEWORK_FOLDERS", [file.parent])
    monkeypatch.setattr(tiers, "QUICK_TORCH_FILES", {file})
    assert collect(suite, "adapter") == ["test_plain"]
    run(suite, "adapter", "-s").stdout.no_fnmatch_line("*imported*")
    assert collect(suite, "--tier=ci", "-m", "frameworks and not quick") == ["test_slow", "test_library", "test_other"]


def test_optimizers_half_has_no_test_of_workers_or_ray(suite, monkeypatch):
    files = {
        "adapter/test_adam": "import pytest\ndef test_step(): ...\n@pytest.mark.ray\ndef test_on_ray(): ...",
        "adapter/workers/test_pool": "def test_pool(): ...",
    }
    folder = suite.makepyfile(**files).parent
    monkeypatch.setattr(tiers, "TORCH_FOLDER", folder)
    monkeypatch.setattr(tiers, "OPTIMIZER_FOLDERS", [folder])
    assert collect(suite, "--tier=ci", "-m", "optimizers") == ["test_step"]


@pytest.mark.parametrize(("tier", "expected"), [("quick", 100), ("ci", 100), ("long", 100), ("soak", 1000)])
def test_loops_have_their_full_count_in_the_soak_tier(suite, tier, expected):
    run(suite, "--tier", tier, "-s", "-k", "test_loop").stdout.fnmatch_lines([f"*count {expected}"])


def test_collection_fails_if_ci_would_miss_a_test_on_a_target(suite):
    suite.makepyfile(
        test_lost="""
        import pytest

        @pytest.mark.parametrize("target", ["local", pytest.param("process", marks=pytest.mark.soak)])
        def test_lost(target): ...
        """
    )
    result = run(suite, "--collect-only")
    assert result.ret == pytest.ExitCode.USAGE_ERROR
    result.stderr.fnmatch_lines(["*CI would not run test_lost.py::test_lost on process.*"])
