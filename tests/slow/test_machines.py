"""Machines without Slurm, ssh or a shared folder: the same line on each.

They are network namespaces whose own names mean 127.0.1.1, as Debian has it."""

import json
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
import unittest
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import psutil
import torch

from rscd_nb.core import read_jsonl
from rscd_nb.data.synthetic import write_synthetic
from rscd_nb.jobs.netlab import Network, network, obstacle

ROOT = Path(__file__).resolve().parents[2]
ENVIRONMENT = os.environ | {
    "PATH": f"{os.environ['PATH']}:/usr/sbin:/sbin",
    "PYTHONPATH": str(ROOT),
    "OMP_NUM_THREADS": "1",
}
LIMIT = 900  # seconds, many times what is needed
SMALL = {"epochs": 2, "batch_size": 16, "bn_images": 16, "eval_every": 1, "crop": 32, "val_resize": 36, "val_crop": 32}

SCRIPT = """
import os

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel as DDP

dist.init_process_group("gloo")
torch.manual_seed(dist.get_rank())
model = DDP(torch.nn.Linear(1000, 1))
optimizer = torch.optim.SGD(model.parameters(), lr=1e-4)
for step in range(10):
    optimizer.zero_grad()
    model(torch.randn(4, 1000)).mean().backward()
    optimizer.step()
if os.environ["LOCAL_RANK"] == "0":
    torch.save(model.module.state_dict(), "saved.pt")
dist.destroy_process_group()
"""

SAVES = """
import os
import time

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel as DDP

dist.init_process_group("gloo")
rank, workers = dist.get_rank(), dist.get_world_size()
torch.manual_seed(rank)
model = DDP(torch.nn.Linear(100, 1))
optimizer = torch.optim.SGD(model.parameters(), lr=1e-3)
saved = [torch.load("saved.pt") if rank == 0 and os.path.exists("saved.pt") else {"step": 0, "story": [], "loss": []}]
dist.broadcast_object_list(saved)  # a machine that has come has no file
state = saved[0]
if "model" in state:
    model.module.load_state_dict(state["model"])
state["story"].append([workers, state["step"]])
while len(state["story"]) < 3 or state["step"] < state["story"][-1][1] + 20:
    images = torch.randn(16, 100)
    loss = (model(images) - images.sum(1, keepdim=True)).square().mean()
    optimizer.zero_grad()
    loss.backward()
    optimizer.step()
    time.sleep(0.02)
    state["step"] += 1
    if rank == 0 and state["step"] % 10 == 0:
        state |= {"model": model.module.state_dict(), "loss": [*state["loss"], loss.item()]}
        torch.save(state, "new.pt")
        os.replace("new.pt", "saved.pt")
dist.destroy_process_group()
"""

UNTIL_TOLD = """
import itertools
import os
import time

import torch
import torch.distributed as dist

dist.init_process_group("gloo")
optimizer = torch.optim.SGD(torch.nn.Linear(1, 1).parameters())
for step in itertools.count():
    dist.all_reduce(told := torch.tensor(float(os.path.exists("enough"))))
    if told:
        break
    optimizer.step()
    print(f"step {step} with {dist.get_world_size()}", flush=True)
    time.sleep(0.1)
dist.destroy_process_group()
"""


class Machine:
    """A network namespace with a host name, and a folder that no other machine uses."""

    def __init__(self, net: Network, number: int, folder: Path):
        self.folder, self.log, self.running = folder, folder / "log", []
        folder.mkdir()
        places = [f"{'127.0.1.1' if k == number else net.address(k)} desk{k + 1}" for k in range(net.workers)]
        (folder / "hosts").write_text("\n".join(["127.0.0.1 localhost", *places, ""]))
        inside = f"hostname desk{number + 1} && mount --bind {folder}/hosts /etc/hosts && cd {folder} && exec "
        own_user = os.path.samefile("/proc/self/ns/user", f"/proc/{net.keeper}/ns/user")
        user = [] if own_user else ["--user", "--preserve-credentials"]
        enter = ["nsenter", f"--target={net.keeper}", "--mount", "--net", *user, "ip", "netns", "exec", str(number)]
        self.enter = [*enter, "unshare", "--uts", "--mount", "sh", "-c"], inside

    def rscd(self, line: str) -> subprocess.Popen:
        """Type a line that begins with `rscd`."""
        return self.type(f"{sys.executable} -m rscd_nb.cli {line}")

    def type(self, line: str) -> subprocess.Popen:
        """Type a line."""
        enter, inside = self.enter
        with open(self.log, "a") as log:
            process = subprocess.Popen(
                [*enter, inside + line],
                stdout=log,
                stderr=subprocess.STDOUT,
                env=ENVIRONMENT,
                start_new_session=True,
            )
        self.running.append(process)
        return process

    def ip(self, words: str) -> None:
        """Change its network."""
        enter, _ = self.enter
        subprocess.run([*enter, f"ip {words}"], env=ENVIRONMENT, check=True)

    def plug(self, is_in: bool) -> None:
        """Plug its cable in, or draw it."""
        self.ip(f"link set eth0 {'up' if is_in else 'down'}")

    def press_ctrl_c(self) -> None:
        """End what was typed last, as its terminal does."""
        os.killpg(self.running[-1].pid, signal.SIGINT)

    def kill_worker(self) -> None:
        """End a worker of what was typed last, as the system does when memory runs out."""
        children = psutil.Process(self.running[-1].pid).children(recursive=True)
        next(child for child in children if child.name().startswith("rscd-rank")).kill()

    def switch_off(self) -> None:
        """End what runs there."""
        for process in self.running:
            if process.poll() is None:
                os.killpg(process.pid, signal.SIGKILL)
                process.wait()


@contextmanager
def joined(number: int = 2, mbit: float | None = None) -> Iterator[list[Machine]]:
    """Machines that cables join."""
    with tempfile.TemporaryDirectory(prefix="rscd-") as folder, network(number, mbit) as net:
        machines = [Machine(net, k, Path(folder, f"desk{k + 1}")) for k in range(number)]
        try:
            yield machines
        finally:
            for machine in machines:
                machine.switch_off()


@unittest.skipIf(obstacle(), "no network namespaces here")
class Machines(unittest.TestCase):
    """The same line on each machine is enough."""

    @classmethod
    def setUpClass(cls):
        folder = tempfile.TemporaryDirectory(prefix="rscd-")
        cls.addClassCleanup(folder.cleanup)
        cls.images = Path(folder.name, "images")
        write_synthetic(cls.images, 108, 27)

    def on_each(self, machines: list[Machine], lines: list[str], code: int = 0) -> None:
        """Type a line on each machine, and see how they end."""
        for machine, process in [(machine, machine.rscd(line)) for machine, line in zip(machines, lines)]:
            self.assertEqual(process.wait(LIMIT), code, machine.log.read_text())

    def on_both(self, machines: list[Machine], line: str) -> None:
        """Type a line on both, and see that it succeeds."""
        self.on_each(machines, [line, line])

    def test_script(self):
        with joined() as machines:
            for machine in machines:
                (machine.folder / "train.py").write_text(SCRIPT)
            self.on_both(machines, "run --machines 2 --meet desk1 --nproc 1 --save-mean mean.pt train.py")
            saved, means = (
                [torch.load(m.folder / name)["weight"] for m in machines] for name in ("saved.pt", "mean.pt")
            )
            fails = 'for step in range(10):\n    assert step < 3 or os.uname().nodename == "desk1", "no such image"'
            for machine in machines:
                (machine.folder / "train.py").write_text(SCRIPT.replace("for step in range(10):", fails))
            line = "run --machines 2 --meet desk1 --nproc 1 train.py"
            self.on_each(machines, [line, line], code=1)
            self.assertIn("desk2 failed; see its output", machines[0].log.read_text())
            self.assertIn("AssertionError: no such image", machines[1].log.read_text())
        self.assertTrue((saved[0] != saved[1]).any())  # each machine has its own
        torch.testing.assert_close(means[0], means[1], atol=0, rtol=0)
        torch.testing.assert_close(means[0], (saved[0] + saved[1]) / 2, atol=1e-3, rtol=0)

    def test_train(self):
        with joined() as machines:
            line = self.training(machines)
            first = machines[0].rscd(line)
            other = machines[1].rscd(f"{line} --set train.lr=1")
            self.assertEqual(other.wait(LIMIT), 2)
            for machine in machines:
                self.assertIn("train.lr is 0.004 on desk1 and 1.0 on desk2", machine.log.read_text())
            self.assertEqual(machines[1].rscd(line).wait(LIMIT), 0, machines[1].log.read_text())
            self.assertEqual(first.wait(LIMIT), 0, machines[0].log.read_text())
            records = [json.loads(next(m.folder.glob("runs/*/record.json")).read_text()) for m in machines]
            self.assertEqual(*(record["final"] for record in records))
            self.assertEqual(records[0]["world_size"], 2)
            self.on_both(machines, line)
            for machine in machines:
                self.assertIn("has finished already", machine.log.read_text())

    def test_unlike_numbers_of_workers(self):
        with joined() as machines:
            line = self.training(machines, batch_size=12, epochs=1).removesuffix("1")
            decent = line.replace("quick_gossip", "quick_decent")
            self.on_each(machines, [decent + "1", decent + "2"], code=2)
            for machine in machines:
                self.assertIn("workers are 1 on desk1 and 2 on desk2", machine.log.read_text())
            self.on_each(machines, [line + "2", line + "1"])
            records = [json.loads(next(m.folder.glob("runs/*-w3-*/record.json")).read_text()) for m in machines]
            self.assertEqual([record["world_size"] for record in records], [3, 3])

    def test_machine_comes_back(self):
        with joined() as machines:
            line = self.training(machines, epochs=5)
            first, _ = (machine.rscd(line) for machine in machines)
            begun = "runs/*/checkpoints/step-00000006/*.pt"
            self.wait_for(lambda: bool(list(machines[1].folder.glob(begun))), machines)
            machines[1].switch_off()
            again = machines[1].rscd(line)
            self.assertEqual(again.wait(LIMIT), 0, machines[1].log.read_text())
            self.assertEqual(first.wait(LIMIT), 0, machines[0].log.read_text())
            for machine in machines:
                text = machine.log.read_text()
                self.assertRegex(text, r"resuming after step [1-9]")
                epochs = self.epochs(machine)
                self.assertEqual([line["epoch"] for line in epochs], [1, 2, 3, 4, 5])
                self.assertLess(epochs[-1]["train_loss"], epochs[0]["train_loss"])
            self.assertIn("desk2 was lost", machines[0].log.read_text())

    def test_workers_die(self):
        """One restart is enough for two deaths with a checkpoint between them; without any, both machines say 76."""
        with joined() as machines:
            line = self.training(machines, epochs=1000)

            def train_on() -> None:
                saved = len(self.epochs(machines[0])) + 2
                self.wait_for(lambda: len(self.epochs(machines[0])) > saved, machines)

            for machine in machines:
                machine.rscd(f"{line} --restarts 1")
            for restarts in (1, 2):
                train_on()
                machines[1].kill_worker()
                self.wait_for(lambda n=restarts: machines[0].log.read_text().count("resuming after") == n, machines)
            for machine in machines:
                machine.switch_off()
            processes = [machine.rscd(f"{line} --restarts 0") for machine in machines]
            train_on()
            machines[1].kill_worker()
            self.assertEqual([process.wait(LIMIT) for process in processes], [76, 76], machines[0].log.read_text())

    def test_training_while_machines_come_and_go(self):
        with joined(3, mbit=10) as machines:  # a step takes a quarter of a second, however fast the processor is
            line = self.training(machines, batch_size=12, epochs=12, width=8, wire="fp32")
            line = line.replace("--machines 2", "--machines 1:3")
            processes = [machine.rscd(line) for machine in machines]
            self.wait_for(lambda: len(self.epochs(machines[0])) > 1, machines)  # the first is saved
            machines[2].switch_off()
            machines[2].plug(False)
            processes[2] = machines[2].rscd(line)
            self.wait_for(lambda: "resuming after" in machines[0].log.read_text(), machines)
            known = len(self.epochs(machines[0]))
            self.wait_for(lambda: len(self.epochs(machines[0])) > known, machines)
            machines[2].plug(True)
            for machine, process in zip(machines, processes):
                self.assertEqual(process.wait(LIMIT), 0, machine.log.read_text())
            for machine in machines:
                (run,) = machine.folder.glob("runs/*-machines-*/record.json")
                story = json.loads(run.read_text())["took_part"]
                self.assertEqual([len(entry["machines"]) for entry in story], [3, 2, 3])
                self.assertEqual(sorted(story[2]["machines"]), [["desk1", 1], ["desk2", 1], ["desk3", 1]])
                self.assertTrue(0 == story[0]["step"] < story[1]["step"] < story[2]["step"])
                epochs = self.epochs(machine)
                self.assertEqual([line["epoch"] for line in epochs], list(range(1, 13)))
                self.assertLess(epochs[-1]["train_loss"], epochs[0]["train_loss"])

    def epochs(self, machine: Machine) -> list[dict]:
        """What a machine's run has written of its epochs."""
        return [
            line
            for file in machine.folder.glob("runs/*/metrics.jsonl")
            for line in read_jsonl(file)
            if line["kind"] == "epoch"
        ]

    def test_script_while_machines_come_and_go(self):
        with joined(3) as machines:
            for machine in machines:
                (machine.folder / "train.py").write_text(SAVES)
            line = "run --machines 1:3 --meet desk1 --nproc 1 --resumes train.py"
            processes = [machine.rscd(line) for machine in machines]
            saved = machines[0].folder / "saved.pt"
            self.wait_for(lambda: saved.exists(), machines)
            machines[2].switch_off()
            self.wait_for(lambda: len(torch.load(saved)["story"]) > 1, machines[:2])
            processes[2] = machines[2].rscd(line)
            for machine, process in zip(machines, processes):
                self.assertEqual(process.wait(LIMIT), 0, machine.log.read_text())
            state = torch.load(saved)
        self.assertEqual([workers for workers, _ in state["story"]], [3, 2, 3])
        self.assertLess(0, state["story"][1][1])
        self.assertLess(state["story"][1][1], state["story"][2][1])
        self.assertLess(state["loss"][-1], state["loss"][0])

    def test_workers_that_do_not_reach_each_other(self):
        with joined(3) as machines:
            for machine, peer in ((machines[1], 3), (machines[2], 2)):
                machine.ip(
                    f"neigh replace 10.77.0.{peer} lladdr 02:00:00:00:00:99 dev eth0"
                )  # as a hub that does not forward
                (machine.folder / "train.py").write_text(SCRIPT)
            (machines[0].folder / "train.py").write_text(SCRIPT)
            self.on_each(machines, ["run --machines 3 --meet desk1 --nproc 1 train.py"] * 3, code=2)
            for machine in machines:
                self.assertRegex(machine.log.read_text(), "desk[23] does not reach desk[23] at 10.77.0.[23]")

    def test_addresses_of_ipv6_alone(self):
        with joined() as machines:
            for number, machine in enumerate(machines, 1):
                machine.ip("-4 addr flush dev eth0")
                machine.ip(f"addr add fd00::{number}/64 dev eth0 nodad")
                (machine.folder / "hosts").write_text("::1 localhost\nfd00::1 desk1\nfd00::2 desk2\n")
                (machine.folder / "train.py").write_text(SCRIPT)
            self.on_both(machines, "run --machines 2 --meet desk1 --nproc 1 train.py")

    def test_fewer_images_on_one_machine(self):
        fewer = SCRIPT.replace("range(10)", "range(40 if os.uname().nodename == 'desk1' else 20)")
        for option in ("", "--ddp "):
            with self.subTest(option), joined() as machines:
                for machine in machines:
                    (machine.folder / "train.py").write_text(fewer)
                line = f"run --machines 2 --meet desk1 --nproc 1 {option}train.py"
                for process in [machine.rscd(line) for machine in machines]:
                    process.wait(LIMIT)
                for machine in machines:
                    self.assertIn("a machine with fewer images", machine.log.read_text())

    def test_ctrl_c(self):
        trains = SCRIPT.replace("range(10)", "range(10**9)").replace("step()", "step(); print('step', step)", 1)
        for number, stopped in (("2", [1]), ("1:3", [0, 1, 2])):
            with self.subTest(number), joined(int(number[-1])) as machines:
                for machine in machines:
                    (machine.folder / "train.py").write_text(trains)
                processes = [
                    machine.rscd(f"run --machines {number} --meet desk1 --nproc 1 train.py") for machine in machines
                ]
                self.wait_for(lambda: all("step 9" in machine.log.read_text() for machine in machines), machines)
                for k in stopped:
                    machines[k].press_ctrl_c()
                for machine, process in zip(machines, processes):
                    self.assertNotEqual(process.wait(LIMIT), 0)
                    text = machine.log.read_text()
                    self.assertEqual(text.count("step 0\n"), 1, text)

    def test_port_of_a_stopped_run_and_of_another_script(self):
        with joined() as (desk1, desk2):
            (desk1.folder / "train.py").write_text(SCRIPT)
            (desk2.folder / "other.py").write_text(SAVES)
            line = "run --machines 2 --meet desk1 --nproc 1"
            stopped = desk1.rscd(f"{line} train.py")
            self.wait_until_said("waiting for 1 of 2", desk1)
            os.killpg(stopped.pid, signal.SIGSTOP)
            again = desk1.rscd(f"{line} train.py")
            self.wait_until_said(f"kill -9 {stopped.pid}", desk1)
            stopped.kill()
            self.wait_until_said("waiting for 1 of 2", desk1, times=2)
            self.on_each([desk2], [f"{line} other.py"], code=2)
            self.assertIn(f"the rendezvous of train.py (process {again.pid} on desk1)", desk2.log.read_text())
            self.assertIsNone(again.poll())

    def test_two_addresses_and_a_network_that_is_away(self):
        with joined() as machines:
            for number, (machine, desk1) in enumerate(zip(machines, ("10.77.0.1", "100.64.0.1")), 1):
                machine.ip(f"addr add 100.64.0.{number}/24 dev eth0")  # as of a VPN
                (machine.folder / "hosts").write_text(f"127.0.0.1 localhost\n{desk1} desk1\n")
                (machine.folder / "train.py").write_text(UNTIL_TOLD)
                machine.rscd("run --machines 2 --meet desk1 --nproc 1 train.py")
            self.wait_until_said("step 9 with 2", machines[0])
            machines[1].plug(False)
            for machine in machines:
                self.wait_until_said("has not answered", machine)
            machines[1].plug(True)
            self.finish(machines)
            self.assertEqual([machine.log.read_text().count("step 0 ") for machine in machines], [1, 1])

    def test_lid_is_closed_and_opened(self):
        with joined() as machines:
            (machines[0].folder / "saved.pt").touch()  # of an earlier day, on one machine alone
            for machine in machines:
                (machine.folder / "train.py").write_text(UNTIL_TOLD)
                machine.rscd("run --machines 1:2 --meet desk1 --nproc 1 --resumes train.py saved.pt")
            self.wait_until_said("step 9 with 2", machines[0])
            alone = machines[0].log.read_text().count("step 0 with 1")
            machines[1].plug(False)
            self.wait_until_said("step 0 with 1", machines[0], times=alone + 1)
            machines[1].plug(True)
            self.wait_until_said("step 0 with 2", machines[1], times=2)
            self.finish(machines)

    def test_newcomer_waits_for_a_script_that_does_not_save(self):
        with joined() as machines:
            for machine, sentence in zip(machines, ("a machine that connects later must wait", "desk2 must wait")):
                (machine.folder / "train.py").write_text(UNTIL_TOLD)
                machine.rscd("run --machines 1:2 --meet desk1 --nproc 1 train.py")
                self.wait_until_said(sentence, machine)
            self.finish(machines[:1])
            self.assertEqual(machines[0].log.read_text().count("step 0 "), 1)
            self.assertEqual(machines[1].running[-1].wait(LIMIT), 1)
            self.assertIn("has finished without this machine", machines[1].log.read_text())

    def test_tunnel_that_drops_large_packets(self):
        with joined() as machines:
            for number, machine in enumerate(machines):
                machine.ip("link set eth0 gso_max_segs 1")
                machine.ip(f"-n hub link set port{number} mtu 1280")
                (machine.folder / "train.py").write_text(SCRIPT)
            self.on_each(machines, ["run --machines 2 --meet desk1 --nproc 1 train.py"] * 2, code=2)
            for machine in machines:
                self.assertIn("large ones do not", machine.log.read_text())

    def finish(self, machines: list[Machine]) -> None:
        """Tell `UNTIL_TOLD` to end, and see that it ends well."""
        (machines[0].folder / "enough").touch()
        for machine in machines:
            self.assertEqual(machine.running[-1].wait(LIMIT), 0, machine.log.read_text())

    def wait_until_said(self, words: str, machine: Machine, times: int = 1) -> None:
        """Wait for words in a machine's terminal."""
        self.wait_for(lambda: machine.log.read_text().count(words) >= times, [machine])

    def wait_for(self, has_come: Callable[[], bool], machines: list[Machine]) -> None:
        """Wait for something that machines are to do."""
        until = time.monotonic() + LIMIT
        while not has_come():
            ended = [machine for machine in machines if machine.running[-1].poll() is not None]
            self.assertFalse(ended, "\n".join(machine.log.read_text() for machine in ended))
            self.assertLess(time.monotonic(), until, machines[0].log.read_text())
            time.sleep(0.1)

    def training(self, machines: list[Machine], **settings: int | str) -> str:
        """Put images on each machine; the line to type."""
        for machine in machines:
            shutil.copytree(self.images, machine.folder / "images")
        config = f"--data {ROOT}/config/data/synthetic.toml --train {ROOT}/config/train/quick_gossip.toml"
        words = " ".join(f"--set train.{key}={value}" for key, value in (SMALL | settings).items())
        return f"train {config} --set data.root=images {words} --machines 2 --meet desk1 --nproc 1"


if __name__ == "__main__":
    unittest.main()
