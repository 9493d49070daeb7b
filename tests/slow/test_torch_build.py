"""The Makefile chooses, remembers and keeps builds of torch and DALI: with make, uv and pip, on stand-in wheels."""

import os
import shutil
import subprocess
import sys
import tempfile
import unittest
import zipfile
from pathlib import Path

import pytest
from stub_driver import stub_driver

pytestmark = pytest.mark.nightly

ROOT = Path(__file__).resolve().parents[2]
PINS = dict(line.split("==") for line in (ROOT / "constraints.txt").read_text().split() if "==" in line)
NCCL = "nvidia/nccl/lib/libnccl.so.2"  # both real NCCL wheels own this file
CUDA13, CUDA12 = (PINS["torch"], "nvidia-nccl-cu13"), ("2.14.1+cu126", "nvidia-nccl-cu12")


def write_wheel(folder, name, version, requires=(), files=()):
    folder.mkdir(exist_ok=True)
    stem = f"{name.replace('-', '_')}-{version}"
    fields = ["Metadata-Version: 2.1", f"Name: {name}", f"Version: {version}"]
    fields += [f"Provides-Extra: {each.split(' == ')[1][1:-1]}" for each in requires if "extra == " in each]
    files = dict(files) | {
        f"{stem}.dist-info/METADATA": "\n".join([*fields, *(f"Requires-Dist: {each}" for each in requires), ""]),
        f"{stem}.dist-info/WHEEL": "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n",
    }
    with zipfile.ZipFile(path := folder / f"{stem}-py3-none-any.whl", "w") as wheel:
        for file, text in files.items():
            wheel.writestr(file, text)
        wheel.writestr(record := f"{stem}.dist-info/RECORD", "".join(f"{file},,\n" for file in (*files, record)))
    return path.name


def write_build(folder, version, nccl, toolkit, torchvision):
    write_wheel(folder, "torch", version, [f"cuda-toolkit=={toolkit}", nccl], {"torch/version": version})
    write_wheel(folder, "torchvision", torchvision, [f"torch=={version}"])
    write_wheel(folder, "cuda-toolkit", toolkit)
    write_wheel(folder, nccl, PINS.get(nccl, "2"), files={NCCL: nccl})


class TorchBuild(unittest.TestCase):
    def setUp(self):
        """A checkout with the real installer, and a project that needs only torch, torchvision and DALI."""
        self.top = top = Path(self.enterContext(tempfile.TemporaryDirectory()))
        write_build(top / "pypi", *CUDA13, PINS["cuda-toolkit"], PINS["torchvision"])
        write_build(top / "cu126", *CUDA12, "12.6.3", "0.29.1+cu126")
        write_wheel(top / "pypi", "uv", PINS["uv"])
        write_wheel(top / "pypi", "decent-dp", PINS["decent-dp"])
        for name in ("nvidia-dali-cuda120", "nvidia-dali-cuda130"):
            write_wheel(top / "pypi", name, PINS.get(name, "2"), files={"nvidia/dali/build": name[-3:]})
        extras = [f"nvidia-dali-cuda{n}; extra == 'dali-cuda{n}'" for n in (120, 130, 990)]
        project = write_wheel(top, "project", "1", ["torch", "torchvision", *extras])
        shutil.copytree(ROOT / ".ci", top / ".ci")
        module = "rscd_nb/distributed/comm/gpu_check.py"
        for name in ("Makefile", "constraints.txt", "settings.ini", "setup.py", ".python-version", module):
            (top / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(ROOT / name, top / name)
        for name, text in {
            "backend.py": f"import shutil\nbuild_editable = lambda to, *_: shutil.copy(n := '{project}', to) and n",
            "pyproject.toml": '[build-system]\nrequires = []\nbuild-backend = "backend"\nbackend-path = ["."]',
            "uv.toml": "no-index = true\noffline = true",
            ".ci/install.py": (ROOT / ".ci/install.py").read_text().replace("    compile_imported()\n", ""),
        }.items():
            (top / name).write_text(text)
        (top / ".venv/bin").mkdir(parents=True)
        (top / ".venv/bin/uv").symlink_to(Path(sys.executable).with_name("uv"))
        self.env = {"PATH": os.environ["PATH"], "HOME": str(top), "PYTHON": sys.executable, "TORCH": "2.1.0"}
        self.env |= {"PIP_NO_INDEX": "1", "PIP_CONFIG_FILE": os.devnull}

    def run_command(self, *words, indexes=("pypi", "cu126")):
        env = self.env | {"PIP_FIND_LINKS": " ".join(str(self.top / name) for name in indexes)}
        return subprocess.run(words, cwd=self.top, env=env, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)

    def check_make(self, words, expected, line, **options):
        done = self.run_command("make", *words.split(), **options)
        self.assertEqual(done.returncode, 0, done.stdout)
        self.assertIn(line, done.stdout)
        (site,) = self.top.glob(".venv/lib/*/site-packages")
        self.assertEqual(((site / "torch/version").read_text(), (site / NCCL).read_text()), expected)

    def test_dali_builds_and_cache_settings(self):
        def build_after(extras, code=0):
            done = self.run_command("make", "-B", ".venv/installed", f"EXTRAS={extras}")
            self.assertEqual(done.returncode, code, done.stdout)
            return next(self.top.glob(".venv/lib/*/site-packages/nvidia/dali/build")).read_text()

        self.env["PIP_NO_CACHE_DIR"] = "1"
        self.assertEqual([build_after("dali"), build_after("dali-cuda120")], ["130", "120"])
        del self.env["PIP_NO_CACHE_DIR"]
        self.env["PIP_CACHE_DIR"] = "~/project storage"
        self.assertEqual(build_after("dali-cuda990", code=2), "120")  # no index has it
        self.assertEqual(build_after("dali-cuda130,dali-cuda120", code=2), "120")
        self.assertEqual(build_after("dali"), "130")
        self.assertEqual([(self.top / name / "uv").exists() for name in (".cache", "project storage")], [False, True])

    def test_life_of_an_environment(self):
        only_pypi, update = {"indexes": ["pypi"]}, "-B .venv/installed"
        self.env |= stub_driver(self.top, cuda=12040)
        self.check_make(".venv/installed", CUDA13, "cannot download the cu126 build", **only_pypi)
        self.check_make(".venv/tests", CUDA12, "suits a driver for CUDA 12.4 and compute capability 8.0")
        (dali,) = self.top.glob(".venv/lib/*/site-packages/nvidia/dali/build")
        self.assertEqual(dali.read_text(), "120")
        stub_driver(self.top, cuda=0)  # a login node
        self.check_make(update, CUDA12, "without an NVIDIA driver", **only_pypi)
        stub_driver(self.top, cuda=13000, major=7)
        self.check_make("TORCH=cu132", CUDA13, "as TORCH named it", **only_pypi)
        self.check_make(".venv/tests", CUDA13, "as TORCH named it", **only_pypi)
        by_hand = ["torch==2.14.1+cu126", "torchvision==0.29.1+cu126"]
        self.run_command(".venv/bin/pip", "install", *by_hand).check_returncode()
        self.check_make(f"{update} .venv/tests", CUDA12, "which you installed", **only_pypi)
        self.check_make("TORCH=cu999", CUDA12, "cannot download the cu999 build", **only_pypi)
        self.check_make("TORCH=CU126", CUDA12, "as TORCH named it")
        self.assertEqual(list(self.top.glob(".venv/lib/*/site-packages/nvidia_nccl_cu13*")), [])
        self.assertIn("TORCH=12.6 is not a build", self.run_command("make", "TORCH=12.6").stdout)
