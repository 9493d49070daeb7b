"""A program that is forked from the template behaves as in a new interpreter."""

import os
import signal
import subprocess
import sys
from select import select

import psutil
import pytest
import warm_start

SHOW = """
import atexit, os, signal, sys, threading
print(__name__, sys.argv, sys.path, os.getcwd(), os.getppid(), os.getsid(0), os.environ["ANSWER"], input())
print([signal.getsignal(number) for number in signal.Signals], signal.pthread_sigmask(signal.SIG_BLOCK, ()))
sys.stderr.reconfigure(errors="replace")
atexit.register(print, "at exit", file=sys.stderr)
threading.Timer(0.1, print, ["a late thread"]).start()
sys.exit(3)
"""


@pytest.fixture(scope="module", autouse=True)
def template():
    warm_start.enable()


def python(*words, cold=False, **options):
    done = subprocess.run([*["env"] * cold, sys.executable, *words], capture_output=True, text=True, **options)
    return done.returncode, done.stdout, done.stderr


@pytest.mark.parametrize("words", [["show.py"], ["-m", "show"], ["-u", "-P", "-c", SHOW]], ids=["file", "-m", "-c"])
def test_same_as_a_new_interpreter(words, tmp_path):
    (tmp_path / "show.py").write_text(SHOW)
    options = dict(cwd=tmp_path, env=os.environ | {"ANSWER": "a=b", "PYTHONPATH": "lib"}, input="typed\n")
    warm, cold = (python(*words, "two words", cold=cold, **options) for cold in (False, True))
    assert warm == cold
    assert warm[0] == 3


def test_descendants_have_torch_but_not_their_parents_modules():
    child = "import sys; print('torch' in sys.modules, 'rscd_nb' in sys.modules)"
    parent = f"import rscd_nb, subprocess, sys; subprocess.run([sys.executable, '-c', {child!r}])"
    assert python("-c", parent)[1] == "True False\n"
    assert python("-c", parent, cold=True)[1] == "False False\n"


def test_programs_draw_different_random_numbers():
    code = "import numpy, random, torch; print(random.random(), numpy.random.rand(), torch.initial_seed())"
    assert len({number for _ in range(2) for number in python("-c", code)[1].split()}) == 6


def test_exception():
    code, _, error = python("-c", "1 / 0")
    assert (code, error.splitlines()[-1]) == (1, "ZeroDivisionError: division by zero")


def test_template_ends_with_a_killed_program():
    command = [sys.executable, "-u", "-c", "import time; print(); time.sleep(600)"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, start_new_session=True) as program:
        program.stdout.readline()
        (template,) = psutil.Process(program.pid).children()
        ended = os.pidfd_open(template.pid)
        os.killpg(program.pid, signal.SIGTERM)
    assert program.returncode == -signal.SIGTERM
    assert select([ended], [], [], 300)[0]
