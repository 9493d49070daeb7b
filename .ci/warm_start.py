"""Starts a test's Python programs from a template process that has imported torch, which saves seconds each time.

After `enable`, `subprocess.Popen` forks the template where it would execute this interpreter or one of its console
scripts. The new process is the caller's child, with the requested arguments, environment, directory and streams. It
imports `rscd_nb` itself, and starts its own Python programs the same way.

Libraries in the template have read their environment variables already, /proc shows the template's command line and
environment, and objects are not destroyed at exit. To test any of this, start the program through `env` or a shell."""

import atexit
import ctypes
import gc
import multiprocessing.process
import os
import platform
import runpy
import signal
import socket
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Generator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from importlib import import_module
from pathlib import Path
from types import ModuleType
from typing import Any, NoReturn

import cloudpickle

LIBRARIES = ("torch", "torch._dynamo", "torch.distributed.run", "torchvision", "pandas")
CONSOLE_SCRIPTS = [f"{sys.prefix}/bin/{name}" for name in ("rscd", "torchrun", "papermill", "jupyter-lab")]
PR_SET_PDEATHSIG, PR_SET_CHILD_SUBREAPER, PR_GET_CHILD_SUBREAPER = 1, 36, 37
FORK_EXEC = vars(subprocess)["_fork_exec"]
prctl = ctypes.CDLL(None).prctl


@dataclass
class Program:
    """A Python program and what it inherits from the process that starts it."""

    flags: list[str]  # -u and -P
    arguments: list[str]  # a script, -c or -m, and what follows
    directory: str
    environment: dict[bytes, bytes]
    ignored: list[int]  # signals
    new_session: bool
    preexec_fn: Callable[[], None] | None

    def inherit(self, streams: Sequence[int]) -> None:
        """Set up this process as `Popen` would."""
        for target, stream in enumerate(streams):
            os.dup2(stream, target)
            os.close(stream)
        os.chdir(self.directory)
        os.environb.clear()
        os.environb.update(self.environment)
        signal.signal(signal.SIGINT, signal.default_int_handler)
        for number in self.ignored:
            signal.signal(number, signal.SIG_IGN)
        if self.new_session:
            os.setsid()
        if self.preexec_fn:
            self.preexec_fn()

    def run(self) -> None:
        """Run the program as the interpreter would."""
        first, *rest = self.arguments
        folder = {"-c": "", "-m": os.getcwd()}.get(first, str(Path(first).resolve().parent))
        search = [os.path.abspath(path) for path in os.environ.get("PYTHONPATH", "").split(os.pathsep) if path]
        sys.path[:0] = [folder] * ("-P" not in self.flags) + search
        sys.orig_argv = [sys.executable, *self.flags, *self.arguments]
        stdout: Any = sys.stdout
        stdout.reconfigure(line_buffering="-u" in self.flags or "PYTHONUNBUFFERED" in os.environ or stdout.isatty())
        main = sys.modules["__main__"] = ModuleType("__main__")
        sys.argv = [first, *rest[first in ("-c", "-m") :]]
        if first == "-m":
            vars(runpy)["_run_module_as_main"](rest[0])
        elif first == "-c":
            exec(rest[0], vars(main))
        else:
            main.__file__ = os.path.abspath(first)
            exec(compile(Path(first).read_bytes(), main.__file__, "exec"), vars(main))


def _parse(command: list[str]) -> tuple[list[str], list[str]] | None:
    """The interpreter's flags and arguments, if the template can run this command."""
    if command[0] in CONSOLE_SCRIPTS:
        return [], command
    if command[0] == sys.executable:
        for place, word in enumerate(command[1:], 1):
            if word not in ("-u", "-P"):
                return (command[1:place], command[place:]) if word in ("-c", "-m") or word[0] != "-" else None
    return None


@contextmanager
def _adopting_orphans() -> Generator[None]:
    prctl(PR_GET_CHILD_SUBREAPER, ctypes.byref(before := ctypes.c_int()))
    prctl(PR_SET_CHILD_SUBREAPER, 1)
    try:
        yield
    finally:
        prctl(PR_SET_CHILD_SUBREAPER, before.value)


class Client:
    """Replaces the function with which `Popen` starts a process. Its arguments are the same in Python 3.11 and 3.12."""

    def __init__(self, template: socket.socket) -> None:
        self.template, self.owner, self.lock = template, os.getpid(), threading.Lock()

    def __call__(self, *args: Any) -> int:
        command, _, _, kept, cwd, variables, stdin, _, _, stdout, _, stderr, _, _, _, new_session, group, *_ = args
        parsed = _parse(list(map(os.fsdecode, command)))
        if not parsed or os.getpid() != self.owner or len(kept) > 1 or group != -1:  # Popen keeps one pipe itself
            return FORK_EXEC(*args)
        environment = dict(os.environb) if variables is None else dict(pair.split(b"=", 1) for pair in variables)
        ignored = [int(number) for number in signal.Signals if signal.getsignal(number) == signal.SIG_IGN]
        program = Program(*parsed, os.path.abspath(cwd or "."), environment, ignored, new_session, args[21])
        streams = [own if given == -1 else given for own, given in enumerate((stdin, stdout, stderr))]
        with self.lock, _adopting_orphans():
            socket.send_fds(self.template, [cloudpickle.dumps(program)], streams)
            return int(self.template.recv(32))


def _fork_for_client() -> bool:
    """Fork twice, so that the client adopts the new process. Returns True in that process."""
    if intermediate := os.fork():
        os.waitpid(intermediate, 0)
        return False
    intermediate = os.getpid()
    if os.fork():
        os._exit(0)
    while os.getppid() == intermediate:
        time.sleep(0.001)
    return True


def _serve(client: socket.socket) -> Program:
    """Be a template until the client ends. Returns only in a new process, which has a template of its own."""
    prctl(PR_SET_PDEATHSIG, signal.SIGKILL)
    with open(os.devnull, "r+") as null:  # a reader of the client's output must not wait for the template
        for stream in range(3):
            os.dup2(null.fileno(), stream)
    while True:
        request, streams, *_ = socket.recv_fds(client, 2**20, 3)
        if not request:
            os._exit(0)
        if _fork_for_client():
            break
        for stream in streams:
            os.close(stream)
    with client:
        try:
            program = cloudpickle.loads(request)
            program.inherit(streams)
            assert "rscd_nb" not in sys.modules, "preexec_fn has imported rscd_nb, regardless of PYTHONPATH"
        finally:  # after an error, too: the client then sees a program that fails
            client.send(b"%d" % os.getpid())
    ours, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
    if not os.fork():
        ours.close()
        return _serve(theirs)
    theirs.close()
    vars(subprocess)["_fork_exec"] = Client(ours)
    return program


def _run_and_exit(program: Program) -> NoReturn:
    """Exit without destroying torch's modules, which takes a second. Errors are left to the interpreter."""
    code = 0
    try:
        signal.pthread_sigmask(signal.SIG_SETMASK, ())
        program.run()
    except SystemExit as e:
        if not isinstance(e.code, int | None):
            raise
        code = e.code or 0
    try:
        vars(threading)["_shutdown"]()
        atexit._run_exitfuncs()
        sys.stdout.flush()
        sys.stderr.flush()
    finally:
        os._exit(code)


def main(descriptor: str, *libraries: str) -> None:
    """The first template, and every program that descends from it."""
    signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())  # those sent to a group are not for templates
    gc.disable()
    for name in libraries:
        import_module(name)
    import numba
    import numpy as np
    import torch

    numba.njit(lambda: 0)()  # its first function takes a second
    gc.freeze()
    gc.enable()
    program = _serve(socket.socket(fileno=int(descriptor)))
    np.random.seed()
    torch.default_generator.seed()
    tempfile.tempdir = vars(platform)["_uname_cache"] = None  # TMPDIR and the host name may differ
    vars(multiprocessing.process)["ORIGINAL_DIR"] = os.getcwd()
    _run_and_exit(program)


def enable(*libraries: str) -> None:
    """Start this process's Python programs from a template that has imported `LIBRARIES` and these."""
    ours, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
    code = "import sys, warm_start; del sys.path[0]; warm_start.main(*sys.argv[1:])"
    command = [sys.executable, "-P", "-c", code, str(theirs.fileno()), *LIBRARIES, *libraries]
    environment = {"TORCH_CPP_LOG_LEVEL": "ERROR", **os.environ, "PYTHONPATH": str(Path(__file__).parent)}
    with theirs:  # with pipes, Python takes its streams for unseekable, which suits whatever replaces them
        pipes: dict[str, Any] = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
        template = subprocess.Popen(command, env=environment, pass_fds=[theirs.fileno()], text=True, **pipes)
    assert template.stderr
    print(template.stderr.read(), end="", file=sys.stderr)  # the warnings and errors of its imports
    vars(subprocess)["_fork_exec"] = Client(ours)
