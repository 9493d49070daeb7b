"""Runs functions on workers that compute on the CPU, on the mock GPU, or on real GPUs with NCCL."""

import faulthandler
import gc
import io
import os
import sys
import tempfile
import traceback
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from datetime import timedelta
from functools import cache
from multiprocessing import get_context
from multiprocessing.connection import wait
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pretend_gpu
import pretend_nccl
import torch
import torch._dynamo  # optimizers import it: once here, not in each worker
import torch.distributed as dist
from loguru import logger

from rscd_nb.distributed.comm.devices import connects_eagerly
from rscd_nb.distributed.comm.link import Link

Case = Callable[[torch.device], Any]  # called on every worker; returns tensors and built-in types
TIMEOUT = 240  # seconds for one case


@cache
def gpus() -> int:
    """Counted in another process: workers cannot be forked from one that has initialized CUDA."""
    with ProcessPoolExecutor(1, get_context("fork")) as pool:
        return pool.submit(torch.cuda.device_count).result()


def why_unavailable(kind: str, workers: int = 2) -> str:
    """Empty if so many workers can run on this kind of device: cpu, pretend or cuda."""
    if kind == "cuda" and gpus() < workers:
        return f"NCCL needs {workers} GPUs, and torch sees {gpus()}"
    return pretend_gpu.why_unavailable() if kind == "pretend" else ""


def _open(kind: str, rank: int) -> tuple[torch.device, str]:
    """A worker's device and backend. Like many scripts, it never calls `set_device`."""
    if kind == "pretend":
        return pretend_gpu.install(), pretend_nccl.install()
    if kind == "cuda":
        torch.backends.cudnn.allow_tf32 = False  # its rounding is coarser than the CPU's
        return torch.device("cuda", rank), "nccl"
    os.environ["CUDA_VISIBLE_DEVICES"] = ""
    return torch.device("cpu"), "gloo"


def _end_case(device: torch.device) -> None:
    """Wait for all workers, and destroy the case's process groups: each NCCL communicator holds GPU memory."""
    gc.collect()  # models finish their exchanges
    dist.all_reduce(done := torch.zeros(1, device=device))
    done.item()
    for group in list(dist.distributed_c10d._world.pg_map):
        if group is not dist.group.WORLD:
            dist.destroy_process_group(group)


def _work(kind: str, rank: int, workers: int, each: int, cases: dict[str, Case], folder: Path) -> None:
    os.environ.update(GLOO_SOCKET_IFNAME="lo", NCCL_SOCKET_IFNAME="lo", NCCL_LAUNCH_ORDER_IMPLICIT="1")
    os.environ.update(LOCAL_RANK=str(rank % each), LOCAL_WORLD_SIZE=str(each))
    gc.freeze()  # collections would copy the pages that it shares with its parent
    torch.set_num_threads(1)
    logger.remove()
    patch.object(Link, "suits_nccl", True).start()  # whatever the load on this machine
    name = "the set-up"
    try:
        device, backend = _open(kind, rank)
        store, timeout = dist.FileStore(str(folder / "store"), workers), timedelta(seconds=TIMEOUT)
        gpu = device if connects_eagerly(backend) else None  # workers of two mock machines have the same LOCAL_RANK
        dist.init_process_group(backend, store=store, rank=rank, world_size=workers, timeout=timeout, device_id=gpu)
        for number, name in enumerate(cases):
            faulthandler.dump_traceback_later(TIMEOUT, exit=True, file=sys.__stderr__ or 2)
            torch.manual_seed(0)
            torch.save(cases[name](device), result := io.BytesIO())
            _end_case(device)
            (folder / f"{number}-{rank}.pt").write_bytes(result.getvalue())
        store.set(f"finished/{rank}", "")
        store.wait([f"finished/{other}" for other in range(workers)])
    except BaseException:
        (folder / f"{rank}.error").write_text(f"worker {rank} in {name}:\n{traceback.format_exc()}")
        os._exit(1)
    os._exit(0)


def _launch(kind: str, workers: int, each: int, cases: dict[str, Case]) -> dict[str, Any]:
    """The results of the cases up to the first that fails."""
    with tempfile.TemporaryDirectory() as tmp:
        folder, fork = Path(tmp), get_context("fork")
        running = [fork.Process(target=_work, args=(kind, k, workers, each, cases, folder)) for k in range(workers)]
        for process in running:
            process.start()
        while (codes := [p.exitcode for p in running]).count(None) and not any(codes):
            wait([p.sentinel for p, code in zip(running, codes) if code is None])
        for process in running:
            process.kill()
            process.join()
        results: dict[str, Any] = {}
        for number, name in enumerate(cases):
            files = [folder / f"{number}-{rank}.pt" for rank in range(workers)]
            if not all(file.exists() for file in files):
                errors = sorted(folder.glob("*.error"), key=lambda file: file.stat().st_mtime_ns)
                why = errors[0].read_text() if errors else f"{name} hung or crashed; exit codes {codes}"
                return results | {name: AssertionError(f"on {kind}: {why}")}
            results[name] = [torch.load(file, "cpu", weights_only=True) for file in files]
        return results


class Results:
    """What each case returns on each worker. One launch runs all cases; after a failure, another runs the rest."""

    def __init__(self, kind: str, cases: dict[str, Case], workers: int = 2, each: int | None = None) -> None:
        self._results: dict[str, Any] = {}
        while rest := {name: case for name, case in cases.items() if name not in self._results}:
            self._results |= _launch(kind, workers, each or workers, rest)

    def __getitem__(self, name: str) -> list[Any]:
        """By rank; raises the error of a case that failed."""
        if isinstance(result := self._results[name], AssertionError):
            raise result
        return result
