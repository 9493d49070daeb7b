"""The engine on a device other than the CPU: on the mock GPU, and on real GPUs with NCCL if there are two or more.

    pytest --noconftest tests/test_devices.py -k Cuda -v

tests/slow/test_all_devices.py runs on the mock GPU all variants that two real GPUs run here."""

import ast
import unittest
from functools import partial
from pathlib import Path
from unittest.mock import patch

import device_loops
import device_training
import pytest
import torch
from device_costs import added, largest, memory_of
from device_fixture import Results, why_unavailable
from device_training import SETTINGS, VARIANTS

from rscd_nb import GossipDataParallel
from rscd_nb.distributed.comm.link import Link

PACKAGE = Path(__file__).resolve().parent.parent / "rscd_nb"
# CUDA has no kernel with which GradScaler could unscale bf16 gradients.
ON_CUDA = dict.fromkeys(SETTINGS, [v for v in VARIANTS if not (v.is_scaled and v.dtype == torch.bfloat16)])


class CudaTwoWorkers(device_training.Methods):
    kind, variants = "cuda", ON_CUDA


class CudaTwoByTwoWorkers(device_training.Methods):
    kind, variants, workers, each = "cuda", ON_CUDA, 4, 2


def automatic_schedule(by_nccl: bool, device: torch.device) -> tuple[list, bool]:
    with patch.object(Link, "suits_nccl", by_nccl):
        model = GossipDataParallel(device_training.network(device), sync_every="auto")
    optimizer, losses = torch.optim.SGD(model.parameters(), lr=0.1), []
    for step in range(90):  # with a probe
        optimizer.zero_grad()
        losses.append(loss := model(device_training.batch(step, device)).square().mean())
        loss.backward()
        optimizer.step()
    assert model.engine.buckets[0].exchange.enqueues_by_nccl == by_nccl
    with model.averaged():
        return model.schedules, losses[-1].item() < losses[0].item() / 2


@pytest.mark.slow
class PretendAutomaticSchedule(unittest.TestCase):
    kind = "pretend"

    def test_ranks_agree_and_learn(self) -> None:
        if why := why_unavailable(self.kind):
            self.skipTest(why)
        routes = {name: partial(automatic_schedule, name == "nccl") for name in ("nccl", "gloo")}
        results = Results(self.kind, routes, each=1)
        for name in routes:
            first, second = results[name]
            self.assertTrue(all(first), name)
            self.assertEqual(first, second, name)


class CudaAutomaticSchedule(PretendAutomaticSchedule):
    kind = "cuda"


class CudaLoops(device_loops.Loops):
    kind = "cuda"


class PretendTwoWorkers(device_training.Methods):
    variants = {"hierarchical_int4": VARIANTS[:1], "gossip": VARIANTS[:1], "stream": VARIANTS[1:2]}


@pytest.mark.slow
class PretendLoops(device_loops.Loops):
    kind = "pretend"


@unittest.skipIf(why_unavailable("pretend"), why_unavailable("pretend"))
@pytest.mark.slow
class PretendCounts(unittest.TestCase):
    def test_kernels_do_not_grow_with_the_tensors(self) -> None:
        shapes = {"few": (7, 23, 128), "as in ResNet-50": (161, 1, 128)}
        for dtype in (torch.float32, torch.bfloat16):
            results = Results("pretend", {name: partial(added, "gossip", dtype, s) for name, s in shapes.items()})
            few, many = (largest(results[name]) for name in shapes)
            self.assertLessEqual(many["kernels"], few["kernels"], dtype)
            self.assertLessEqual(many["kernels"], 120, dtype)
            self.assertEqual(many["waits"], 0, dtype)

    def test_sparse_stream_has_few_kernels_and_copies(self) -> None:
        cases = {"step": partial(added, "sparse_stream", torch.float32, (161, 1, 128))}
        results = Results("pretend", cases | {"memory": memory_of("sparse_stream")}, 4, 1)
        step, memory = largest(results["step"]), largest(results["memory"])
        self.assertLessEqual(step["kernels"], 200)
        self.assertEqual(step["waits"], 0)
        self.assertLessEqual(memory["lasting"], 11.5)  # the anchor, the error, and two fragments in flight

    def test_intervals_by_size_cost_no_memory_and_few_kernels(self) -> None:
        """On eight machines, each fragment is gathered from several layers."""
        steps = {"one interval": {"outer_lr": 0.7, "outer_momentum": 0.8}, "by size": {}}
        settings = {name: ("gossip", {"sync_every": 9, "overlap": 2, **step}) for name, step in steps.items()}
        with patch.dict(SETTINGS, settings):
            results = Results("pretend", {name: memory_of(name) for name in settings}, 8, 1)
        one, by_size = (largest(results[name]) for name in settings)
        self.assertLessEqual(by_size["kernels"], 1.2 * one["kernels"])
        self.assertEqual(by_size["waits"], 0)
        self.assertLessEqual(by_size["peak"], one["peak"])

    def test_memory(self) -> None:
        results = Results("pretend", {setting: memory_of(setting) for setting in ("gossip", "diloco", "local_sgd")})
        gossip, diloco, local_sgd = (largest(results[setting]) for setting in ("gossip", "diloco", "local_sgd"))
        self.assertLessEqual(gossip["lasting"], 9)
        self.assertLessEqual(gossip["peak"], 12)
        self.assertLessEqual(diloco["lasting"], 13.5)  # the global weights, momentum, error feedback and messages
        self.assertLessEqual(local_sgd["lasting"], 12.5)  # the global weights and two messages
        for counts in (diloco, local_sgd):
            self.assertLessEqual(counts["peak"], counts["lasting"] + 3)

    def test_one_launch_order(self) -> None:
        results = Results("pretend", {name: partial(device_loops.launches, name) for name in ("bf16", "int4")}, 4, 2)
        for ranks in (results["bf16"], results["int4"]):
            self.assertLessEqual({"reduce", "send", "allreduce"}, {operation for _, _, operation in ranks[0]})
            self.assertEqual({thread for launched in ranks for thread, _, _ in launched}, {"MainThread"})
            self.assertEqual(device_loops.disagreements(ranks), [])

    def test_no_launch_among_those_of_sync_batchnorm(self) -> None:
        for without, with_it in Results("pretend", {"norm": device_loops.launches_with_sync_batchnorm})["norm"]:
            self.assertTrue(without > 0 == with_it, (without, with_it))

    def test_launch_order_when_one_rank_changes_weights(self) -> None:
        ranks = Results("pretend", {"clamp": device_loops.launches_with_clamp})["clamp"]
        self.assertGreater(len({group for _, group, _ in ranks[0]}), 1)
        self.assertEqual(device_loops.disagreements(ranks), [])


def asks_for_cuda(node: ast.AST) -> bool:
    if isinstance(node, ast.Attribute):
        return node.attr in ("cuda", "is_cuda")
    if isinstance(node, (ast.Import, ast.ImportFrom)):
        return "cuda" in ast.unparse(node).replace(".", " ").split()
    return isinstance(node, ast.Constant) and node.value == "cuda"


class Source(unittest.TestCase):
    def test_few_modules_name_a_kind_of_device(self) -> None:
        """The mock GPU enters no branch that asks for CUDA."""
        files = [path for folder in ("distributed", "launcher", "scripts") for path in (PACKAGE / folder).rglob("*.py")]
        asking = {path.stem for path in files if any(map(asks_for_cuda, ast.walk(ast.parse(path.read_bytes()))))}
        self.assertEqual(asking, {"devices", "process_group", "gpu_check"})  # the last two choose and check a GPU
