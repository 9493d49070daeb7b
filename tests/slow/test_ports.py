"""The addresses at which launchers and workers listen, read from the kernel while they run."""

import socket
import subprocess
import sys
import time
import unittest
from pathlib import Path

import psutil
import pytest
from desks import LIMIT, ROOT, SCRIPT, Machine, Scenario, joined

pytestmark = pytest.mark.nightly

LOOPBACK = {"127.0.0.1", "::1"}
RSCD = f"{sys.executable} -m rscd_nb.cli"
LINGERS = SCRIPT.replace("dist.destroy_process_group()", "import time; time.sleep(1); dist.destroy_process_group()")
SLURM = "SLURM_NNODES=1 SLURM_NODEID=0 SLURM_NTASKS=1 SLURM_JOB_ID=7 SLURM_JOB_NODELIST=desk1 MASTER_ADDR=desk1"
FUNCTION = """
import time

from rscd_nb.distributed.comm.process_group import World, process_group
from rscd_nb.jobs.launch import run_workers


def wait():
    with process_group(World.from_env("cpu")):
        time.sleep(1)


run_workers(wait, 2)
wait()  # a single process, without a launcher
"""


def listening(pid: int) -> set[tuple[str, int]]:
    """The open TCP ports in the network namespace of a process."""
    found = set()
    for family, name in ((socket.AF_INET, "tcp"), (socket.AF_INET6, "tcp6")):
        for _, local, _, state, *_ in map(str.split, Path(f"/proc/{pid}/net/{name}").read_text().splitlines()[1:]):
            if state == "0A":
                address, port = local.split(":")
                words = [int(address[k : k + 8], 16).to_bytes(4, sys.byteorder) for k in range(0, len(address), 8)]
                found.add((socket.inet_ntop(family, b"".join(words)), int(port, 16)))
    return found


class Ports(Scenario):
    def watch(self, machine: Machine) -> int:
        """Start a process that stays in a machine's namespace."""
        process = psutil.Process(machine.type("sleep infinity").pid)
        self.wait_for(lambda: process.name() == "sleep", [machine])
        return process.pid

    def opened(self, machines: list[Machine], processes: list[subprocess.Popen]) -> list[set[tuple[str, int]]]:
        """The ports that each machine opens until these processes have succeeded."""
        seen: dict[int, set] = {self.watch(machine): set() for machine in machines}
        until = time.monotonic() + LIMIT
        while None in (codes := [process.poll() for process in processes]) and not any(codes):
            self.assertLess(time.monotonic(), until)
            for pid, ports in seen.items():
                ports |= listening(pid)
            time.sleep(0.05)
        self.assertFalse(any(codes), "\n".join(machine.log.read_text() for machine in machines))
        return list(seen.values())

    def assert_on_loopback(self, machine: Machine, line: str) -> None:
        """Type a line on a machine whose name resolves to its network address."""
        (machine.folder / "hosts").write_text("::1 localhost\n127.0.0.1 localhost\n10.77.0.1 desk1\n")
        (ports,) = self.opened([machine], [machine.type(f"env {line}")])
        self.assertGreater(len(ports), 1, line)
        self.assertLessEqual({address for address, _ in ports}, LOOPBACK, line)

    def test_one_machine(self):
        with joined() as (machine, _):
            (machine.folder / "train.py").write_text(LINGERS)
            (machine.folder / "function.py").write_text(FUNCTION)
            train = self.training([machine], epochs=1, width=8).partition(" --machines")[0]
            self.assert_on_loopback(machine, f"GLOO_SOCKET_IFNAME=eth0 {RSCD} run --nproc 2 train.py")
            self.assert_on_loopback(machine, f"{sys.executable} function.py")
            self.assert_on_loopback(machine, f"{SLURM} {RSCD} {train} --set data.preload= --slurm --nproc 2")

    @pytest.mark.nightly
    def test_other_commands_on_one_machine(self):
        with joined() as (machine, _):
            (machine.folder / "train.py").write_text(SCRIPT.replace("range(10)", "range(100)"))
            train = self.training([machine], epochs=1, width=8).partition(" --machines")[0]
            bench = f"--train {ROOT}/config/train/quick_gossip.toml --set train.width=8 --methods DDP --minutes 0.1"
            for line in (
                f"{train} --nproc 2",
                "compare --nproc 2 --for 2s --methods ddp train.py",
                f"bench cluster {bench} --nproc 2",
            ):
                self.assert_on_loopback(machine, f"{RSCD} {line}")

    def test_two_networks(self):
        with joined() as machines:
            machines[0].ip(f"link add wg0 type veth peer name wg0 netns {self.watch(machines[1])}")
            for number, machine in enumerate(machines, 1):
                machine.ip(f"addr add 10.8.0.{number}/24 dev wg0")
                machine.ip("link set wg0 up")
                (machine.folder / "train.py").write_text(LINGERS)
            (machines[1].folder / "hosts").write_text("127.0.0.1 localhost\n10.8.0.1 desk1\n")
            for meet, everywhere in (("10.8.0.1", set()), ("desk1", {29400})):  # on desk1, the name means 127.0.1.1
                line = f"run --machines 2 --meet {meet} --nproc 1 train.py"
                first, second = self.opened(machines, [machine.rscd(line) for machine in machines])
                self.assertGreaterEqual(len(first), 4)  # rendezvous, network check, store, gloo
                others = {port for address, port in first if address not in {"10.8.0.1", *LOOPBACK}}
                self.assertEqual(others, everywhere)
                self.assertEqual({address for address, _ in second}, {"10.8.0.2"})


if __name__ == "__main__":
    unittest.main()
