"""A process group for the pretend GPU that refuses what NCCL refuses, and moves the bytes with gloo."""

import threading
from datetime import timedelta
from functools import partialmethod
from typing import Any

import pretend_gpu
import torch
import torch.distributed as dist
from pretend_gpu import NAME, is_pretend, on_host, tensors_in, where
from torch.futures import Future

BACKEND = "pretend_nccl"
launches: list[tuple[str, str, str]] = []  # thread, group and operation, in the order of their launch
_OPERATIONS = (
    "allreduce broadcast reduce allgather all_gather_single gather scatter reduce_scatter reduce_scatter_single "
    "alltoall all_to_all_single send recv barrier"
)


class _Work(dist.Work):
    """Keeps its tensors until it is waited for. Callbacks of its future run in the thread that adds them."""

    def __init__(self, work: dist.Work, result: list[torch.Tensor], used: list[torch.Tensor]) -> None:
        super().__init__()
        self._work, self._result, self._used = work, result, used

    def wait(self, timeout: Any = None) -> bool:
        if self._work is not None:
            self._work.wait()
        self._work, self._used = None, []
        return True

    def is_completed(self) -> bool:
        return self._work is None or self._work.is_completed()

    def get_future(self) -> Future:
        self.wait()
        future: Future = Future()
        future.set_result(self._result)
        return future


class _Group(dist.ProcessGroup):
    def __init__(self, store: dist.Store, rank: int, size: int, timeout: timedelta) -> None:
        super().__init__(rank, size)
        kind, self._store = dist.ProcessGroup.BackendType.GLOO, store
        gloo = dist.ProcessGroupGloo(store, rank, size, timeout)
        self._on_host = dist.ProcessGroup(store, rank, size)
        for group, device in ((self._on_host, "cpu"), (self, NAME)):
            group._set_default_backend(kind)
            group._register_backend(torch.device(device), kind, gloo)

    def getBackendName(self) -> str:
        return BACKEND

    def get_group_store(self) -> dist.Store:
        return self._store

    def _launch(self, name: str, *args: Any, **kwargs: Any) -> _Work:
        tensors = tensors_in(args)
        if not all(map(is_pretend, tensors)):
            raise RuntimeError(f"No backend type associated with device type cpu: {name} at {where()}")
        if not all(map(pretend_gpu.is_dense, tensors)):
            raise ValueError(f"Tensors must be contiguous: {name} at {where()}")
        if any(t.dtype == torch.int16 for t in tensors) and name not in ("send", "recv"):
            raise TypeError(f"Input tensor data type is not supported for NCCL process group: {name} at {where()}")
        pair = f" {sorted([self.rank(), args[1]])}" if name in ("send", "recv") else ""  # others take no part in these
        launches.append((threading.current_thread().name, self.group_name + pair, name))
        if name in ("send", "recv"):
            args = (*args[:2], 0)  # NCCL ignores tags
        elif name == "barrier":
            args, kwargs = (), {}
            pretend_gpu.waits[where()] += 1
        pretend_gpu.kernels[where()] += 1
        work = getattr(self._on_host, name)(*on_host(args), **kwargs)
        return _Work(work, tensors_in(args[:1]), tensors)


for _name in _OPERATIONS.split():
    setattr(_Group, _name, partialmethod(_Group._launch, _name))


def _device_of_objects(group: Any = None) -> str:
    if not pretend_gpu.is_current():
        raise RuntimeError(f"Duplicate GPU detected: objects are sent through GPU 0 by every rank at {where()}")
    return NAME


def install() -> str:
    """Add the backend to this process, after `pretend_gpu.install`; its name for `init_process_group`."""
    dist.Backend.register_backend(BACKEND, _Group, devices=[NAME])
    vars(dist)["get_backend_config"] = lambda group=None: f"{NAME}:nccl"
    vars(dist.distributed_c10d)["_get_object_coll_device"] = _device_of_objects
    return BACKEND
