"""How the report counts exchanges and keyed tables, and what `gradquorum run` says if no process reports."""

import sys
import types
import weakref

import pytest

from gradquorum.launcher import notes

torch = pytest.importorskip("torch")
gqt = pytest.importorskip("gradquorum.torch")
report = pytest.importorskip("gradquorum.torch.report")
closing = pytest.importorskip("gradquorum.torch.automatic.closing")
ledger = report.ledger


@pytest.fixture(autouse=True)
def enabled():
    gqt.explain(clear=True)
    with gqt.enable(quiet=True):
        yield
    gqt.explain(clear=True)


@pytest.fixture
def conclude(tmp_path, monkeypatch):
    """Put this process in a run. Return a function that ends the run, and gives all that it has printed."""
    said = []
    (tmp_path / "notes").write_text(f"{notes.ENABLED}\n")
    monkeypatch.setattr(notes, "PATH", str(tmp_path / "notes"))
    monkeypatch.setattr(notes, "say", said.append)
    monkeypatch.setattr(closing, "_reported_by", None)

    def conclude():
        notes.conclude(notes.PATH, quiet=False, huge_pages=False)
        return "\n".join(said)

    return conclude


def step(table):
    table(torch.arange(4)).sum().backward()
    gqt.optim.SGD(table.parameters()).step()


@pytest.mark.parametrize(
    ("events", "num_passes", "text"),
    [
        pytest.param("ABab.ba.", 2, "2 MB in a step, vs. 8 MB", id="together"),
        pytest.param("ABa.b.a.b.", 4, "1 MB in a step, vs. 4 MB", id="alternating"),
        pytest.param("Aa.aBb.b", 4, "1 MB in a step, vs. 4 MB", id="one after another"),
        pytest.param("ABabab.abab.", 4, "2 MB in a backward pass, vs. 8 MB", id="accumulating"),
    ],
)
def test_only_exchanges_of_the_same_pass_add_up(events, num_passes, text):
    logs = {}
    for event in events:  # A capital creates a wrapper, its small letter is an exchange, and a dot is an update.
        if event.isupper():
            logs[event.lower()] = ledger.add_exchange(2, {})
        elif event in logs:
            logs[event].count(1e6, 4e6)
        else:
            report.TableLog("table").count_rows((10, 1), torch.arange(1))
    assert gqt.explain().exchange.num_exchanges == num_passes and text in str(gqt.explain())


def test_exchange_log_survives_clearing_and_keeps_no_weight_alive():
    weights = {"table": torch.zeros(3, 2)}
    log = ledger.add_exchange(3, weights)
    reference = weakref.ref(weights.pop("table"))
    assert reference() is None
    gqt.explain(clear=True)
    log.count(40, 0)
    assert str(gqt.explain().exchange) == "3 ranks: each sends 40 bytes in a step"


@pytest.mark.linux
def test_report_says_what_the_byte_counts_leave_out():
    ledger.add_exchange(2, {"table": gqt.KeyedEmbedding(2).weight}).count(1e6, 4e6)
    ledger.why_no_exchange = "static_graph is set"
    assert "cannot send the keyed tables; more is left to plain DDP, because static_graph" in str(gqt.explain())


@pytest.mark.linux
def test_keyed_tables_are_reported_at_exit(conclude):
    for table in 3 * [gqt.KeyedEmbedding(2), gqt.KeyedEmbedding(2)]:
        step(table)
    closing._report()
    assert conclude() == "gradquorum: 2 tables, 3 steps\n  2 keyed tables: all updates were sparse"
    assert gqt.explain().tables == ()


@pytest.mark.parametrize(
    ("new_table", "text"),
    [
        (lambda: torch.nn.Embedding(10, 8), "that trained"),
        (lambda: torch.nn.Embedding(33_000, 8, sparse=True), "that handled the tables"),
        pytest.param(lambda: gqt.KeyedEmbedding(8), "that handled the tables", marks=pytest.mark.linux),
    ],
    ids=["small", "sparse", "keyed"],
)
def test_closing_line_says_that_a_killed_process_has_trained(conclude, new_table, text):
    step(new_table())
    assert f"the processes {text} exited without a report" in conclude()


def test_closing_line_says_that_the_programs_own_optimizer_is_not_supported(conclude):
    class Own(torch.optim.Optimizer):
        def step(self):
            pass

    Own(torch.nn.Embedding(33_000, 8).parameters(), {}).step()
    closing._report()
    for text in conclude(), str(gqt.explain()):
        assert "the program's own optimizer or a library's is not supported" in text


def test_closing_line_of_a_driver_points_to_ray(conclude, monkeypatch):
    monkeypatch.setitem(sys.modules, "ray", sys.modules.get("ray", types.ModuleType("ray")))
    closing._report()
    for text in conclude(), str(gqt.explain()):
        assert "Ray" in text and "fastai" not in text


def test_closing_line_gives_the_reason_on_a_host_without_the_first_rank(conclude, monkeypatch):
    monkeypatch.setattr(ledger, "is_reporting_rank", False)
    step(torch.nn.Embedding(10, 8))
    closing._report()
    assert "no embedding table was recognized" in conclude()
