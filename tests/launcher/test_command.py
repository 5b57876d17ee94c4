"""`gradquorum run` without PyTorch: bad input, the environment, and why nothing was sped up."""

import os
import shutil
import venv
from pathlib import Path
from types import SimpleNamespace

import pytest

from gradquorum.launcher import command, notes
from tests.launcher.support import PYTHON, RUN, finish, outcome

WITH_CHILD = "import subprocess, sys; subprocess.run([sys.executable, '-c', 'import torch'], check=True); import torch"


def assert_says_once(done, words, status=0):
    [line] = done.stderr.splitlines()
    assert words in line
    assert done.returncode == status
    assert not os.listdir("temporary")


@pytest.mark.parametrize(
    ("words", "status", "message"),
    [
        ("", 2, "expected a script"),
        ("--quiet -m", 2, "expected a script"),
        ("--quite train.py", 2, "got '--quite'"),
        ("missing.py", 2, "there is no script"),
        ("missing", 127, "'missing' is neither a file nor a command"),
        ("-m missing", 1, "No module named missing"),
        ("temporary", 2, "folder without a __main__.py"),
        ("train.ipynb", 2, "gradquorum run jupyter execute train.ipynb"),
        ("train.sh", 2, "gradquorum run /missing/sh train.sh"),
        pytest.param("./train.sh", 126, "#! line", marks=pytest.mark.skipif(os.name == "nt", reason="needs #!")),
    ],
)
def test_bad_input_gets_one_line_and_a_failing_status(words, status, message):
    Path("train.ipynb").write_text("{}")
    Path("train.sh").write_text("#!/missing/sh")
    Path("train.sh").chmod(0o755)
    assert_says_once(finish(*RUN, *words.split()), message, status)


@pytest.mark.posix
@pytest.mark.parametrize("name", ["\x1b[2J.ipynb", "\x1b[2J.sh"])
def test_control_characters_in_a_files_name_are_escaped(name):
    Path(name).touch()
    done = finish(*RUN, name)
    assert_says_once(done, "try: gradquorum run", 2)
    assert "\x1b" not in done.stderr


def test_help_lists_the_command_and_its_options():
    assert "run     Run a PyTorch or Keras program" in finish(*RUN[:-1], "--help").stdout
    assert "--no-defer" in finish(*RUN, "--help").stdout


def test_command_imports_no_cli_extra_numpy_or_torch():
    for name in ("click", "rich", "numpy", "torch"):
        Path(f"{name}.py").write_text("raise SystemExit('imported')")
    assert outcome(finish(*RUN, "--quiet", "-c", "print(1)")) == (0, "1\n", "")


@pytest.mark.parametrize(
    "python", [[], pytest.param(["env", *PYTHON], marks=pytest.mark.posix)], ids=["become", "wait"]
)
def test_program_that_never_imports_pytorch_gets_one_notice(python):
    Path("torch.py").touch()
    code = WITH_CHILD.replace("import torch", 'import importlib.util; importlib.util.find_spec("torch")')
    assert_says_once(finish(*RUN, *python, "-c", code), "never imported PyTorch")


@pytest.mark.parametrize("options", ["-I", "-uE", "-W ignore -S", "-Xutf8 -BI"])
def test_python_flags_that_ignore_the_environment_get_a_notice(options):
    assert_says_once(finish(*RUN, *PYTHON, *options.split(), "-c", ""), "-I, -E and -S")


@pytest.mark.parametrize("option", ["-V", "--help", "-W", "-Bc", "-Z"])
def test_python_without_a_program_is_unchanged_and_leaves_no_temporary_files(option):
    assert outcome(finish(*RUN, "--quiet", *PYTHON, option)) == outcome(finish(*PYTHON, option))
    assert not os.listdir("temporary")


def test_nothing_is_printed_after_a_traceback():
    assert outcome(finish(*RUN, "-c", "1 / 0")) == outcome(finish(*PYTHON, "-c", "1 / 0"))


def test_python_without_gradquorum_runs_and_is_named_in_a_notice():
    venv.create("other", symlinks=os.name != "nt")
    python = shutil.which("python", path=Path("other", "Scripts" if os.name == "nt" else "bin").absolute())
    Path("torch.py").touch()
    done = finish(*RUN, python, "-c", WITH_CHILD, variables={"PYTHONPATH": None})
    assert_says_once(done, f"another Python, {python};")


def test_failure_to_enable_warns_once_and_the_program_still_runs():
    Path("torch.py").write_text("print('ran')")
    done = finish(*RUN, "-c", WITH_CHILD, variables={"PYTHONWARNINGS": "error"})
    assert_says_once(done, "warning: the program runs without gradquorum (")
    assert done.stdout == "ran\nran\n"


@pytest.mark.linux
@pytest.mark.parametrize(
    ("setting", "libc", "users", "expected"),
    [
        ("always [madvise] never", "glibc 2.35", {}, "glibc.malloc.hugetlb=1"),
        ("always [madvise] never", "glibc 2.40.9000", {"GLIBC_TUNABLES": "a=2"}, "a=2:glibc.malloc.hugetlb=1"),
        (
            "always [madvise] never",
            "glibc 2.35",
            {"GLIBC_TUNABLES": "glibc.malloc.hugetlb=0"},
            "glibc.malloc.hugetlb=0",
        ),
        ("always [madvise] never", "glibc 2.35", {"THP_MEM_ALLOC_ENABLE": "0"}, None),
        ("always [madvise] never", "glibc 2.35", {"NUMPY_MADVISE_HUGEPAGE": "0"}, None),
        ("always [madvise] never", "glibc 2.35", {"NUMPY_MADVISE_HUGEPAGE": "1"}, "glibc.malloc.hugetlb=1"),
        ("always [madvise] never", "glibc 2.4", {}, None),
        ("always [madvise] never", None, {}, None),
        ("always madvise [never]", "glibc 2.35", {}, None),
        (None, "glibc 2.35", {}, None),
    ],
)
def test_huge_pages_are_requested_from_malloc_unless_the_user_has_chosen(setting, libc, users, expected, monkeypatch):
    monkeypatch.setattr(os, "confstr", lambda _: libc)
    if setting:
        Path("enabled").write_text(setting)
    monkeypatch.setattr("gradquorum.core.system.huge_pages._SETTING", "enabled")
    monkeypatch.setattr(os, "environ", users)
    environment = command._environment([], "")
    assert environment.get("GLIBC_TUNABLES") == expected
    assert environment.get("THP_MEM_ALLOC_ENABLE") == users.get("THP_MEM_ALLOC_ENABLE")


@pytest.mark.linux
@pytest.mark.parametrize(
    ("library", "machine", "variable", "reported"),
    [
        ("libc.so.6", "x86_64", "GLIBC_TUNABLES", [notes.TORCH_HUGE_PAGES, notes.KERAS_HUGE_PAGES]),
        ("libjemalloc.so.2", "x86_64", "THP_MEM_ALLOC_ENABLE", [notes.TORCH_HUGE_PAGES]),
        ("libtcmalloc_minimal.so.4", "x86_64", "THP_MEM_ALLOC_ENABLE", [notes.TORCH_HUGE_PAGES]),
        ("libc.so.6", "aarch64", "GLIBC_TUNABLES", [notes.KERAS_HUGE_PAGES]),
    ],
)
def test_huge_pages_are_requested_and_reported_as_the_allocator_allows(
    library, machine, variable, reported, monkeypatch
):
    Path("maps").write_text(f"7f00-7f10 r-xp 00000000 fe:00 1 /usr/lib/{library}\n")
    monkeypatch.setattr("gradquorum.core.system.huge_pages._MAPPINGS", "maps")
    monkeypatch.setattr("gradquorum.core.system.huge_pages.mode", lambda: "madvise")
    monkeypatch.setattr(os, "confstr", lambda _: "glibc 2.35")
    monkeypatch.setattr(os, "uname", lambda: SimpleNamespace(machine=machine))
    monkeypatch.setattr(os, "environ", {})
    environment = command._environment([], "")
    assert environment.keys() & {"GLIBC_TUNABLES", "THP_MEM_ALLOC_ENABLE"} == {variable}
    assert environment[notes.OPTIONS_VARIABLE].split() == ["on", *reported]


def test_huge_pages_are_not_requested_by_windows_python_although_wine_shows_the_setting(monkeypatch):
    monkeypatch.delattr(os, "confstr", raising=False)
    Path("enabled").write_text("always [madvise] never")
    monkeypatch.setattr("gradquorum.core.system.huge_pages._SETTING", "enabled")
    monkeypatch.setattr(os, "environ", {})
    assert "GLIBC_TUNABLES" not in command._environment([], "")
