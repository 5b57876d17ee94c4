"""Has a fork server run the program of this process, which stays behind as a proxy.

The proxy forwards signals, and exits as the program does. So whatever started it, such as torchrun or Ray, needs no
change. If the proxy is killed, the server kills the program's process group.
"""

import contextlib
import fcntl
import hashlib
import marshal
import os
import signal
import socket
import sys

STARTUP_VARIABLES = (
    *("PYTHON", "COVERAGE_", "HOME", "LANG", "LC_", "LD_", "MALLOC_", "GLIBC_", "TMPDIR", "RAY_"),
    *("OMP_", "GOMP_", "MKL_", "OPENBLAS_", "CUDA_", "ATEN_", "THP_", "TORCH", "PYTORCH_", "TF_", "KERAS_"),
)
"""Prefixes of the variables that are read before the fork. Programs share a server only if they agree on these."""
READ_LATER = "RAY_WARN_", "PYTORCH_NVML_", "TORCHELASTIC_", "TORCHINDUCTOR_CACHE_DIR", "TORCH_NCCL_"
RAY_WORKER = "ray", "ray._common.pydantic_compat", "pyarrow"
FORWARDED_SIGNALS = signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGQUIT, signal.SIGUSR1, signal.SIGUSR2


def split_options(arguments):
    """Return the interpreter's options, and the program with its arguments."""
    match arguments:
        case ["-W" | "-X" as name, value, *rest]:
            return split_options([name + value, *rest])
        case [option, *rest] if option.startswith(("-W", "-X")) or option in ("-u", "-B", "-P"):
            options, program = split_options(rest)
            return [option, *options], program
    return [], arguments


def modules_for(program):
    """Return the modules to preload for a program, or none if it should start as usual."""
    modules = os.environ["FORK_SERVER_MODULES"].split()
    match program:
        case ["-m", "gradquorum", *_]:  # It imports no framework.
            return []
        case ["-c" | "-m", code, *_]:
            return [] if "resource_tracker" in code else modules
        case [script, *_] if "/site-packages/ray/" in script:  # Ray's daemons watch their parent process.
            return [*RAY_WORKER, *modules] if script.endswith("_worker.py") else []
        case [script, *_] if script.endswith(".py"):
            return modules
    return []


def server_address(command):
    """Return the socket of the server that has the same startup conditions as this process."""
    variables = sorted(
        (name, value)
        for name, value in os.environ.items()
        if name.startswith(STARTUP_VARIABLES) and not name.startswith(READ_LATER)
    )
    namespaces = [os.readlink(f"/proc/self/ns/{kind}") for kind in ("net", "mnt", "user")]
    with open("/proc/self/status") as status:
        inherited = [line for line in status if line.startswith(("Cpus_allowed", "SigBlk", "SigIgn", "Umask"))]
    conditions = repr([command, variables, namespaces, inherited])
    return os.path.join(os.environ["FORK_SERVER_FOLDER"], hashlib.sha256(conditions.encode()).hexdigest()[:16])


def start_server(command, address):
    import subprocess

    with contextlib.suppress(FileNotFoundError):
        os.remove(address)
    # Each program gets its own `gradquorum run`, after the fork.
    environment = os.environ | {"FORK_SERVER_MODULES": "", "GRADQUORUM_RUN": ""}
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(address)
        listener.listen()
        streams = {"stdin": listener, "stdout": subprocess.DEVNULL, "stderr": subprocess.DEVNULL}
        subprocess.run(command, env=environment, start_new_session=True, check=True, **streams)


def connect(command):
    address = server_address(command)
    connection = socket.socket(socket.AF_UNIX)
    with open(f"{address}.lock", "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if connection.connect_ex(address):
            start_server(command, address)
            connection.connect_ex(address)
    return connection


def inherited_descriptors():
    for descriptor in map(int, os.listdir("/proc/self/fd")):
        with contextlib.suppress(OSError):  # The listing's own descriptor is closed by now.
            if os.get_inheritable(descriptor):
                yield descriptor


def forward_signals(pid):
    def forward(number, frame):
        with contextlib.suppress(ProcessLookupError):
            # SIGABRT makes faulthandler print the stacks, and those of the program's children are needed too.
            os.kill(-pid if number == signal.SIGABRT else pid, number)

    for number in *FORWARDED_SIGNALS, signal.SIGABRT:
        signal.signal(number, forward)


def exit_with(code):
    if code < 0:
        if -code != signal.SIGKILL:
            signal.signal(-code, signal.SIG_DFL)
        signal.raise_signal(-code)
    os._exit(code)


def run():
    """Run the program in a forked process, and exit. Return if the program must start as usual."""
    options, program = split_options(sys.orig_argv[1:])
    modules = modules_for(program)
    if not modules:
        return
    descriptors = list(inherited_descriptors())
    command = [sys.executable, *options, os.path.join(os.path.dirname(__file__), "fork_server.py"), *modules]
    with connect(command) as connection, connection.makefile("rb") as replies:
        try:
            socket.send_fds(connection, [b"!"], descriptors)
            connection.sendall(marshal.dumps([descriptors, os.getpid(), os.getcwd(), dict(os.environ), program]))
            forward_signals(marshal.load(replies))
        except (OSError, EOFError):  # The server has exited. If an import made it fail, the program shows why.
            return
        code = -signal.SIGKILL
        try:
            for descriptor in descriptors:
                os.close(descriptor)
            code = marshal.load(replies)
        finally:
            exit_with(code)
