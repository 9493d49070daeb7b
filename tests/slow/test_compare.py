"""Every method and `rscd compare` on two machines, and `rscd compare` around a Trainer's checkpoints."""

import json
import os
import signal
import subprocess
import sys
import tempfile
import time
import unittest
from contextlib import suppress
from pathlib import Path

import psutil
import pytest
import torch
from desks import LIMIT, joined

from rscd_nb.base.methods import METHODS
from rscd_nb.jobs.netlab import obstacle

SCRIPT = """
import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

dist.init_process_group("gloo")
model = DistributedDataParallel(torch.nn.Linear(1000, 100, bias=False))
optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
while True:
    optimizer.zero_grad()
    model(torch.randn(16, 1000)).square().mean().backward()
    optimizer.step()
"""
WITH_EACH = """
import sys

import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

from rscd_nb import parallelize

dist.init_process_group("gloo")
torch.manual_seed(0)
x = torch.randn(1280, 16)
y = (x @ torch.randn(16, 4)).argmax(1)
data, found = TensorDataset(x[256:], y[256:]), {}
for method in sys.argv[1:]:
    options = {"compression": "fp32"} if method == "ddp-machines" else {}
    if method in ("gossip", "local-sgd", "diloco") and dist.get_world_size() == 4:
        options = {"between": "machines"}
    torch.manual_seed(0)
    network = nn.Sequential(nn.Linear(16, 64), nn.Tanh(), nn.Linear(64, 64), nn.Tanh(), nn.Linear(64, 4))
    model, sampler = parallelize(network, method, **options), DistributedSampler(data)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.2)
    for epoch in range(3):
        sampler.set_epoch(epoch)
        for inputs, labels in DataLoader(data, 64 // dist.get_world_size(), sampler=sampler):
            optimizer.zero_grad()
            nn.functional.cross_entropy(model(inputs), labels).backward()
            optimizer.step()
        if dist.get_rank() == 0:
            with torch.no_grad():
                right = (network(x[:256]).argmax(1) == y[:256]).float().mean()
                found[method] = right, nn.utils.parameters_to_vector(network.parameters())
            torch.save(found, "found.pt")
        dist.barrier()
dist.destroy_process_group()
"""
TRAINER = """
import os
import sys
import time

import torch
from transformers import GPT2Config, GPT2LMHeadModel, Trainer, TrainingArguments
from transformers.trainer_utils import get_last_checkpoint

config = GPT2Config(vocab_size=16, n_positions=4, n_embd=8, n_layer=1, n_head=1, bos_token_id=0, eos_token_id=0)
data = [{"input_ids": tokens, "labels": tokens} for tokens in torch.arange(256).remainder(16).view(64, 4)]
steps, last = int(sys.argv[1]), os.path.isdir("out") and get_last_checkpoint("out")
assert last in (False, "out/checkpoint-4"), last
options = dict(max_steps=steps, save_steps=4, save_total_limit=1, use_cpu=True, report_to=[], disable_tqdm=True)
trainer = Trainer(GPT2LMHeadModel(config), TrainingArguments("out", **options), train_dataset=data)
trainer.train(resume_from_checkpoint=last)
trainer.save_model()
if os.environ.get("PAUSE") and trainer.is_world_process_zero():
    open("paused", "w").close()
    time.sleep(3600)
"""
GLOBAL_BATCH = SCRIPT.replace("randn(16,", "randn(16 // dist.get_world_size(),").replace("SGD", "Adafactor")
LINE = "compare --machines 2 --meet desk1 --nproc 1 --for 2s --methods ddp-machines,gossip train.py"


def has_worker(launcher):
    """Whether a worker is past Python's own start, and imports torch."""
    with suppress(psutil.Error):
        workers = [p for p in psutil.Process(launcher.pid).children(True) if "execute_script" in " ".join(p.cmdline())]
        return any("libtorch" in part.path for worker in workers for part in worker.memory_maps())


@unittest.skipIf(obstacle(), "no network namespaces here")
class EveryMethod(unittest.TestCase):
    """A script with a sampler and evaluation on rank 0 learns with each, and ddp-machines in fp32 is DDP."""

    def train(self, machines, options):
        for machine in machines:
            (machine.folder / "train.py").write_text(WITH_EACH)
        line = f"run --nproc 2 {options} train.py {' '.join(METHODS)}"
        for machine, process in [(machine, machine.rscd(line)) for machine in machines]:
            self.assertEqual(process.wait(LIMIT), 0, machine.log.read_text())
        found = torch.load(machines[0].folder / "found.pt")
        for method in METHODS:
            self.assertGreater(found[method][0], 0.75, method)  # a guess is right in one of four
        torch.testing.assert_close(found["ddp-machines"][1], found["ddp"][1], rtol=0, atol=1e-5)
        for method in METHODS.keys() - {"ddp", "ddp-machines"}:
            self.assertGreater((found[method][1] - found["ddp"][1]).abs().max(), 1e-4, method)

    @pytest.mark.nightly
    def test_on_one_machine(self):
        with joined() as machines:
            self.train(machines[:1], "")

    def test_on_two_machines(self):
        with joined() as machines:
            self.train(machines, "--machines 2 --meet desk1")


@unittest.skipIf(obstacle(), "no network namespaces here")
class Compare(unittest.TestCase):
    @pytest.mark.nightly
    def test_baseline_int4_and_fallback(self):
        """The script divides a global batch among the workers, and gossip does not fit its optimizer."""
        line = LINE.replace("ddp-machines", "ddp-machines-int4").replace("2s", "1s")
        with joined(mbit=20) as machines:
            for machine in machines:
                (machine.folder / "train.py").write_text(GLOBAL_BATCH.replace("lr=1.0", "lr=0.01"))
            for machine, process in [(machine, machine.rscd(line)) for machine in machines]:
                self.assertEqual(process.wait(LIMIT), 0, machine.log.read_text())
            said = [machine.log.read_text() for machine in machines]
            int4, fallen = json.loads((machines[0].folder / "runs/compare/trials.json").read_text())["trials"]
        print(said[0])
        for text in said:
            self.assertRegex(text, r"int4, 2 machines process [\d.]+ times as many examples per second as this machine")
            self.assertIn("gossip (fell back to hierarchical All-Reduce with int4)", text)
            self.assertIn("rscd run --method ddp-machines --compression int4 --nproc 1 --machines 2", text)
        for trial in (int4, fallen):
            self.assertEqual((trial["inputs"], trial["batches"]), (16 * 1000, 2))
            self.assertTrue(100_000 / 2 < trial["sent"] < 0.14 * 4 * 100_000, trial["sent"])

    @pytest.mark.nightly
    def test_ctrl_c_on_one_machine_and_going_on(self):
        with joined(mbit=20) as machines:
            for machine in machines:
                (machine.folder / "train.py").write_text(SCRIPT)
            typed, end = [machine.rscd(LINE) for machine in machines], time.monotonic() + LIMIT
            while "gossip, for 2 s" not in machines[1].log.read_text() or not has_worker(typed[1]):
                self.assertTrue(typed[1].poll() is None and time.monotonic() < end, machines[1].log.read_text())
                time.sleep(0.1)
            machines[1].press_ctrl_c()  # after the probe and DDP, while gossip begins
            for machine, process in zip(machines, typed):
                self.assertEqual(process.wait(LIMIT), 75, machine.log.read_text())
                self.assertIn("rscd run --method ddp-machines --nproc 1 --machines 2", machine.log.read_text())
                self.assertNotIn("Traceback", machine.log.read_text())

            (machines[1].folder / "runs/compare/trials.json").unlink()  # the first machine's trials count
            for machine, process in [(machine, machine.rscd(LINE)) for machine in machines]:
                self.assertEqual(process.wait(LIMIT), 0, machine.log.read_text())
            first, second = (json.loads((m.folder / "runs/compare/trials.json").read_text()) for m in machines)
            self.assertEqual(*(machine.log.read_text().splitlines()[-1] for machine in machines))
        self.assertEqual(first, second)
        ddp, gossip = first["trials"]
        self.assertEqual(ddp["sent"], 2 * 100_096)  # bf16, in whole blocks of 128
        self.assertLess(gossip["sent"], ddp["sent"] / 6)


def files_in(folder):
    """Every folder and every file's bytes, but for the results of `rscd compare`."""
    paths = [path for path in folder.rglob("*") if path.relative_to(folder).parts[0] != "runs"]
    return {str(path.relative_to(folder)): path.is_file() and path.read_bytes() for path in paths}


@pytest.mark.nightly
class TrainerCheckpoints(unittest.TestCase):
    """In each trial a Trainer resumes from the user's checkpoint, deletes it, and overwrites the final model."""

    def start(self, **variables):
        line = "compare --nproc 2 --methods ddp train.py 12"
        command = [sys.executable, "-m", "rscd_nb.cli", *line.split()]
        environment = self.environment | variables
        launcher = self.enterContext(
            subprocess.Popen(command, cwd=self.folder, env=environment, stdout=subprocess.PIPE, text=True)
        )
        self.addCleanup(launcher.kill)
        return launcher

    def interrupt(self, number):
        launcher, end = self.start(PAUSE="1"), time.monotonic() + LIMIT
        while not (self.folder / "paused").exists():
            self.assertTrue(launcher.poll() is None and time.monotonic() < end)
            time.sleep(0.1)
        self.assertFalse((self.folder / "out/checkpoint-4").exists())
        launcher.send_signal(number)
        launcher.wait(LIMIT)

    def test_ctrl_c_kill_and_normal_end(self):
        self.folder = Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.environment = os.environ | {"CUDA_VISIBLE_DEVICES": "", "HF_HUB_OFFLINE": "1"}
        self.addCleanup(signal.signal, signal.SIGINT, signal.signal(signal.SIGINT, signal.default_int_handler))
        (self.folder / "train.py").write_text(TRAINER)
        subprocess.run([sys.executable, "train.py", "4"], cwd=self.folder, env=self.environment, check=True)
        before = files_in(self.folder)
        self.assertLessEqual({"out/model.safetensors", "out/checkpoint-4/optimizer.pt"}, before.keys())

        self.interrupt(signal.SIGINT)
        self.assertEqual(files_in(self.folder), before)

        self.interrupt(signal.SIGKILL)
        self.assertNotEqual(files_in(self.folder)["out/model.safetensors"], before["out/model.safetensors"])
        launcher = self.start()
        said = launcher.communicate(timeout=2 * LIMIT)[0]
        self.assertEqual(launcher.returncode, 0, said)
        self.assertIn("times as many examples per second as one worker alone", said)  # whose Trainer uses no DDP
        self.assertIn("recovering from an unfinished trial: restored", said)
        self.assertEqual(files_in(self.folder), before)
        self.assertTrue((self.folder / "runs/compare/ddp/out/checkpoint-12/model.safetensors").exists())
        print(said)
