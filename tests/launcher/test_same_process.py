"""A program sees the same process state with and without `gradquorum run`, and exits in the same way."""

import json
import os
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from tests.interpreters import python_path
from tests.launcher.support import PYTHON, RUN, finish, outcome
from tests.support import TIMEOUT

both_ways = pytest.mark.parametrize("python", [PYTHON, ["env", *PYTHON]], ids=["become", "wait"])

OUR_VARIABLES = {"PYTHONPATH", "GLIBC_TUNABLES", "GRADQUORUM_RUN", "GRADQUORUM_RUN_NOTES", "GRADQUORUM_RUN_PID"}
OUR_MODULES = {"_gradquorum_startup", "__future__", "atexit"}
ARGUMENTS = ["--quiet", "--help", "--", "-m", "", "two words", "*"]
LEAVE_GROUP = "import os, sys; os.setpgid(0, 0); os.execv(sys.argv[1], sys.argv[1:])"  # GNU timeout does this.


@pytest.fixture(autouse=True)
def scripts(own_folders):
    Path("package").mkdir()
    for name in ("train.py", "train", "package/train.py", "package/__main__.py"):
        shutil.copy(Path(__file__).with_name("self_portrait.py"), name)


def portrait(*command, **options):
    done = finish(*command, *ARGUMENTS, input="typed", **options)
    assert done.returncode == 0, done.stderr
    seen = json.loads(done.stdout)
    seen["environment"] = {name: value for name, value in seen["environment"].items() if name not in OUR_VARIABLES}
    seen["modules"] = set(seen["modules"]) - OUR_MODULES
    return seen | {"errors": done.stderr}


@pytest.mark.parametrize("words", ["train.py", "train", "package/train.py", "package", "-m package.train"])
def test_script_sees_the_same_process_state(words):
    assert portrait(*RUN, "--quiet", *words.split()) == portrait(*PYTHON, *words.split())


@pytest.mark.posix
@pytest.mark.parametrize(
    "words",
    [
        "-W ignore train.py",
        "-Wignore::ImportWarning -X utf8 -OO train.py",
        "-uBW error -sm package.train",
        "--check-hash-based-pycs never -- train.py",
    ],
)
def test_python_with_options_sees_the_same_process_state(words):
    assert portrait(*RUN, "--quiet", *PYTHON, *words.split()) == portrait(*PYTHON, *words.split())


@pytest.mark.posix
@pytest.mark.parametrize("option", ["", " -u"])
def test_installed_script_sees_the_same_process_state(option):
    Path("train").write_text(f"#!{sys.executable}{option}\n{Path('train').read_text()}")
    Path("train").chmod(0o755)
    variables = {"PATH": Path.cwd()}
    assert portrait(*RUN, "--quiet", "train", variables=variables) == portrait("train", variables=variables)


@pytest.mark.posix
def test_program_keeps_its_parent_if_python_itself_is_a_wrapper_script():
    wrapper = Path("python").absolute()
    wrapper.write_text(f'#!/bin/sh\nexec "{sys.executable}" "$@"')
    wrapper.chmod(0o755)
    main = f"import runpy, sys; sys.executable = {str(wrapper)!r}; runpy.run_module('gradquorum', run_name='__main__')"
    assert portrait(*PYTHON, "-c", main, "run", "--quiet", "train.py")["parent"] == os.getpid()


@pytest.mark.posix
def test_script_under_a_wrapper_command_differs_only_in_its_parent():
    with open(os.devnull) as file:
        command, options = ["nohup", *PYTHON, "train.py"], {"pass_fds": [file.fileno()]}
        ours, plain = portrait("nohup", *RUN, "--quiet", "env", *command[1:], **options), portrait(*command, **options)
    assert [name for name in plain if ours[name] != plain[name]] == ["parent"]


@pytest.mark.parametrize("locale", [None, "C.UTF-8"])
def test_script_has_the_same_encodings(locale):
    variables = {"LANG": None, "LC_ALL": None, "LC_CTYPE": locale}
    plain = portrait(*PYTHON, "train.py", variables=variables)
    assert portrait(*RUN, "--quiet", "train.py", variables=variables) == plain


@pytest.mark.parametrize("ending", ["", "import missing"])
def test_users_own_sitecustomize_runs_as_before(ending):
    Path("package/sitecustomize.py").write_text(f"import sys; sys.setrecursionlimit(1234)\n{ending}")
    variables = {"PYTHONPATH": python_path(Path("package").absolute())}
    ours = portrait(*RUN, "--quiet", "train.py", variables=variables)
    plain = portrait(*PYTHON, "train.py", variables=variables)
    assert ours.pop("errors") == 2 * plain.pop("errors")  # The launcher's own Python also runs it.
    assert ours == plain
    assert 1234 in ours["python"]


@pytest.mark.long
@pytest.mark.frameworks
def test_script_with_pytorch_sees_only_a_few_more_modules():
    pytest.importorskip("torch")
    ours = portrait(*RUN, "--quiet", "train.py", variables={"IMPORTS": "torch"})
    plain = portrait(*PYTHON, "train.py", variables={"IMPORTS": "torch"})
    added = ours.pop("modules") - plain.pop("modules")
    assert ours == plain
    assert "gradquorum.torch.automatic.switch" in added
    packages = {name.partition(".")[0] for name in added} - sys.stdlib_module_names
    assert packages <= {"gradquorum", "numpy"}  # PyTorch has loaded NumPy, but not its types.
    assert len(added) < 60, added


@pytest.mark.posix
@both_ways
@pytest.mark.parametrize("code", ["exit(3)", "1 / 0", "(", "raise KeyboardInterrupt", "os.kill(os.getpid(), 9)"])
def test_program_ends_with_the_same_status_and_traceback(python, code):
    Path("train.py").write_text(f"import os\n{code}")
    assert outcome(finish(*RUN, "--quiet", *python, "train.py")) == outcome(finish(*python, "train.py"))


@pytest.mark.posix
@both_ways
@pytest.mark.parametrize("name", ["SIGINT", "SIGTERM", "SIGUSR1", "SIGABRT", "SIGWINCH"])
def test_signal_to_the_command_reaches_the_program(python, name):
    number = signal.Signals[name]
    Path("train.py").write_text(
        f"import signal; signal.alarm({TIMEOUT:.0f}); signal.pthread_sigmask(signal.SIG_BLOCK, [{number}])\n"
        f"print(flush=True); exit(signal.sigwait([{number}]))"
    )
    # A shell starts background jobs with SIGINT ignored.
    default = f"import os, signal, sys; signal.signal({number}, signal.SIG_DFL); os.execv(sys.argv[1], sys.argv[1:])"
    command = [*PYTHON, "-c", default, *RUN, *python, "train.py"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, start_new_session=True) as process:
        process.stdout.readline()
        process.send_signal(number)
        assert process.wait(TIMEOUT) == number


LATE_SIGNAL = """
import _thread, os, signal, sys, threading, time
from gradquorum.core.system.children import wait_for

def signal_once_started():
    while not os.path.exists("started"):
        time.sleep(0.01)
    _thread.interrupt_main(signal.SIGTERM)  # This interrupts no system call.

threading.Thread(target=signal_once_started).start()
print(wait_for([sys.executable, "-c", "import time; open('started', 'w'); time.sleep(20)"], dict(os.environ)))
"""


@pytest.mark.posix
def test_signal_that_arrives_just_before_the_wait_is_forwarded():
    assert finish(*PYTHON, "-c", LATE_SIGNAL).stdout == f"{-signal.SIGTERM}\n"


def test_program_succeeds_although_stderr_is_a_broken_pipe():
    with subprocess.Popen([*RUN, "-c", "input()"], stdin=subprocess.PIPE, stderr=subprocess.PIPE) as process:
        process.stderr.close()
        process.stdin.write(b"\n")
    assert process.returncode == 0


@pytest.mark.posix
@pytest.mark.parametrize(
    "python", [PYTHON, ["env", *PYTHON], ["env", *PYTHON, "-c", LEAVE_GROUP, *PYTHON]], ids=["become", "wait", "apart"]
)
@pytest.mark.parametrize("senders", ["keyboard process", "process keyboard", "group process group"])
def test_sigint_in_a_terminal_arrives_once(python, senders):
    Path("train.py").write_text(
        f"from signal import *; alarm({TIMEOUT:.0f}); pthread_sigmask(SIG_BLOCK, [SIGINT, SIGTERM]); print()\n"
        "while True: print(sigwait([SIGINT, SIGTERM]).name)"
    )
    log_in = (
        "import os, signal, sys; signal.signal(2, signal.SIG_DFL); os.login_tty(0); os.execv(sys.argv[1], sys.argv[1:])"
    )
    keyboard, terminal = os.openpty()
    with (
        open(keyboard, "r+b", buffering=0) as user,
        subprocess.Popen([*PYTHON, "-c", log_in, *RUN, *python, "train.py"], stdin=terminal) as process,
    ):
        os.close(terminal)
        send = {
            "keyboard": lambda: user.write(b"\x03"),
            "process": lambda: process.send_signal(signal.SIGINT),
            "group": lambda: os.killpg(process.pid, signal.SIGINT),
        }
        user.readline()
        for sender in senders.split():
            if python == ["env", *PYTHON] and sender != "process":
                process.send_signal(signal.SIGSTOP)  # Otherwise the kernel might merge two SIGINTs.
            send[sender]()
            assert b"SIGINT" in user.readline()
            process.send_signal(signal.SIGCONT)
            process.terminate()
            assert b"SIGTERM" in user.readline()
        process.send_signal(signal.SIGUSR1)
        assert process.wait(TIMEOUT) == -signal.SIGUSR1
