"""`save_report` writes a self-contained page, for any worker names and at any stage of training."""

from html.parser import HTMLParser

import pytest

import gradquorum as gq
from tests.support import accept

TAGS = "html meta title style p h1 h2 dl div dt dd svg text line rect ul li i table tr th td"
ATTRIBUTES = "lang charset http-equiv content name class viewbox role aria-label x y x1 y1 x2 y2 width height"


class Page(HTMLParser):
    """A parser that collects a report's text, and asserts that the report loads and runs nothing."""

    def __init__(self, path):
        super().__init__()
        self.texts, source = [], path.read_text(encoding="utf-8")
        self.feed(source)
        assert not [word for word in ("url(", "@import", '"nan', '"inf', '="-') if word in source]

    def handle_starttag(self, tag, attributes):
        assert tag in TAGS.split()
        assert {name for name, _ in attributes} <= {*ATTRIBUTES.split()}

    def handle_data(self, data):
        self.texts.append(data)


def test_report_escapes_worker_names_and_title(acc, tmp_path):
    names = ["<script>alert(1)</script>", '"><img src=x>', "</text></svg>&amp;", "w\udcff\n", "größe"]
    for name in names:
        accept(acc, [0], [1.0], worker=name)
    acc.take_grad(5)
    acc.save_report(tmp_path / "run.html", title="</title><b>")
    texts = Page(tmp_path / "run.html").texts
    assert "</title><b>" in texts
    for label in (names[0], ascii(names[1]), names[2], ascii(names[3]), names[4]):
        assert texts.count(label) == 2  # once in the worker's lane and once in its row


def test_report_can_be_saved_at_any_stage(acc, tmp_path):
    def texts():
        acc.save_report(tmp_path / "run.html")
        return Page(tmp_path / "run.html").texts

    assert "No named worker has sent a gradient" in texts()
    accept(acc, [0], [1.0])
    acc.take_grad(1)
    assert any("Workers need names" in text for text in texts())
    acc.worker(7)
    assert "never" in texts()
    accept(acc, [0], [1.0], worker=7, local_step=1)
    assert "Worker 7 is the slowest" in texts()


def test_report_of_many_workers_has_lanes_for_the_slowest(acc, tmp_path):
    for name in range(40):
        accept(acc, [0], [1.0], worker=name)
    acc.save_report(tmp_path / "run.html")
    lanes = [text for text in Page(tmp_path / "run.html").texts if text.startswith("worker ")]
    assert lanes == [f"worker {name}" for name in range(8, 40)]


def test_failed_save_report_leaves_the_file_unchanged(acc, tmp_path):
    path = tmp_path / "run.html"
    path.write_text("old")
    for where, title in ((1, None), ("", None), (path, 5)):
        with pytest.raises(gq.InvalidArgumentError, match="expected"):
            acc.save_report(where, title=title)
    acc.close()
    with pytest.raises(gq.ClosedError):
        acc.save_report(path)
    assert path.read_text() == "old"
