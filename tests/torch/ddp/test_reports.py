"""What two ranks report at exit under `gradquorum run`."""

import pytest

from tests.launcher.support import RUN

launching = pytest.importorskip("tests.torch.ddp.launching")
pytestmark = [pytest.mark.slow, pytest.mark.linux]


@pytest.fixture(scope="module")
def reports(tmp_path_factory):
    """Return a function that gives each rank's report for a case of the program."""
    folder = tmp_path_factory.mktemp("reports")
    assert "gradquorum:" not in launching.run(folder, *RUN, launching.PROGRAMS / "reporting.py").stderr
    return lambda case: [(folder / f"{case}.{rank}").read_text().partition("gradquorum: ")[2] for rank in range(2)]


def test_bytes_of_two_wrappers_add_up(reports):
    first, second = reports("two_wrappers")
    assert "each sends 0.2 MB in a step, vs. 2.1 MB with plain DDP" in first
    assert "on rank" not in first and not second


def test_keyed_table_is_reported_once(reports):
    first, second = reports("keyed")
    assert first.startswith("1 table, 4 steps") and not second
    assert first.endswith("1 keyed table: all updates were sparse\n  2 ranks: each sends 0.1 MB in a step\n")


def test_each_rank_reports_its_tables_outside_the_wrapper(reports):
    for rank, report in enumerate(reports("own_tables")):
        assert f"0.weight on rank {rank}   33,00{rank} x 8" in report
        assert "the other ranks may hold other tables" in report


def test_ignored_table_is_reported_by_each_rank_and_a_wrapped_one_by_the_first(reports):
    first, second = reports("ignored_table")
    assert first.startswith("2 tables") and first.count("on rank 0") == 1 and "each sends" in first
    assert second.startswith("1 table") and "0.weight on rank 1" in second and "each sends" not in second


def test_sparse_table_is_compared_with_plain_ddps_sparse_exchange(reports):
    assert "each sends 0.1 MB in a step, vs. 0.1 MB with plain DDP" in reports("sparse")[0]


def test_bare_parameter_gets_advice_that_works(reports):
    first, second = reports("bare")
    assert "sparsify(parameter) before you wrap" in first and not second
    first, second = reports("bare_sparsified")
    assert "4 sparse updates" in first and "each sends 0.1 MB" in first and not second
