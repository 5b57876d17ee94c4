"""The commands print a user's text as it was typed, with control characters escaped."""

import subprocess
import sys

import pytest

from gradquorum.cli import doctor, main
from tests.support import TEXT, TIMEOUT, accept

QUICK = ["--dim", "4", "--epochs", "1", "--straggler", "0", "--compare", "0", "--workers", "1"]
TYPED = "run:100:[red]größe\x1b[2J\x9b\u202e\r\n.x"
SHOWN = r"run:100:[red]größe\x1b[2J\x9b\u202e\r\n.x"

pytestmark = pytest.mark.posix  # Windows allows no such file names.


def test_demo_prints_its_paths_as_typed(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    (tmp_path / TYPED).write_text(TEXT)
    assert main(["demo", *QUICK, "--text", TYPED, "--output", f"{TYPED}.vec", "--report", f"{TYPED}.html"]) == 0
    out = capsys.readouterr().out
    for words in (f"words of {SHOWN}, ", f"vectors written to {SHOWN}.vec\n", f"report written to {SHOWN}.html\n"):
        assert words in out
    assert (tmp_path / f"{TYPED}.vec").exists()


@pytest.mark.parametrize(
    "words",
    [
        ["demo", "--text", TYPED],
        ["demo", *QUICK, "--output", f"{TYPED}/vectors"],
        ["bench", TYPED],
        pytest.param(["top", "--address", f"/{TYPED}"], marks=pytest.mark.linux),
    ],
    ids=["text", "output", "extra", "address"],
)
def test_error_is_one_printable_line(tmp_path, monkeypatch, capsys, words):
    monkeypatch.chdir(tmp_path)
    assert main(words) != 0
    err = capsys.readouterr().err
    assert SHOWN in err
    assert err.removesuffix("\n").isprintable()


def test_doctor_escapes_an_error_but_keeps_its_lines(monkeypatch, capsys):
    def fail():
        raise OSError("cannot use /\x1b[2J\nsecond line")

    monkeypatch.setattr(doctor, "_EXTRAS", {})
    monkeypatch.setattr(doctor, "_check_processes", fail)
    assert main(["doctor"]) == 1
    assert "cannot use /\\x1b[2J\nsecond line\n" in capsys.readouterr().out


@pytest.mark.linux
@pytest.mark.parametrize("options", [[], ["--json"]])
def test_top_prints_names_without_emojis_or_escapes(server, capsys, options):
    with server.accumulator("float32", (5, 1), TYPED) as acc:
        accept(acc, [0], [1.0], worker=":100:\x1b[2J")
        assert main(["top", "--address", server.address, *options]) == 0
    out = capsys.readouterr().out
    assert "run:100:[red]" in out
    assert ":100:\\" in out
    assert out.replace("\n", "").isprintable()


@pytest.mark.linux
def test_serve_escapes_its_address_and_its_log(tmp_path_factory):
    folder = tmp_path_factory.mktemp("serve") / "\x1b[2J"
    folder.mkdir()
    (folder / "damaged.safetensors").touch()
    command = [sys.executable, "-m", "gradquorum", "serve", "--address", folder / "s", "--checkpoint", folder]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as process:
        try:
            first = process.stdout.readline()
            process.terminate()
            log = process.communicate(timeout=TIMEOUT)[1]
        finally:
            process.kill()
    assert first.endswith("/\\x1b[2J/s\n")
    assert "/\\x1b[2J/damaged.safetensors" in log
    assert "\x1b" not in log
