"""Messages of any dtype arrive intact, although NCCL has only some."""

import pytest
import torch
import torch.distributed as dist
from device_fixture import Results, why_unavailable

from rscd_nb.distributed.comm.devices import set_device
from rscd_nb.distributed.comm.neighbors import Call, NeighborExchange
from rscd_nb.distributed.comm.process_group import World
from rscd_nb.distributed.comm.transport import Exchange, swap
from rscd_nb.distributed.topology import make_topology

DTYPES = (torch.int16, torch.uint16, torch.uint32, torch.uint64, torch.bool, torch.complex64, torch.float32)
WORKERS = 3


def message(rank: int, dtype: torch.dtype) -> torch.Tensor:
    return (torch.arange(6) * 300 * rank).to(dtype)


def exchange_all(device: torch.device) -> list[tuple[list, list]]:
    """Pairs of what has arrived and what was sent."""
    set_device(device)
    rank, topology, pairs = dist.get_rank(), make_topology("complete", WORKERS), []
    world = World(rank, WORKERS, rank, WORKERS, device)
    neighbors, groups = NeighborExchange(topology, world, 60), Exchange(topology, world, 60)
    (around,) = neighbors.rounds[rank]
    for step, dtype in enumerate(DTYPES):
        mine = message(rank, dtype).to(device)
        for number, part in enumerate((lambda t: t.view(2, 3), lambda t: t[1], lambda t: t[1::6], lambda t: t[:0])):
            call = Call(step, number, "exchange", around, outbox=dict.fromkeys(around.receivers, part(mine)))
            pairs += [(got, part(message(j, dtype))) for j, got in neighbors.start(call)().items()]
        (pending := groups.start(mine, tuple(range(WORKERS)))).wait()
        pairs += [(got.clone(), message(j, dtype)) for j, got in enumerate(pending.messages)]
        if rank < 2:
            for work in swap(mine, got := torch.empty_like(mine), 1 - rank):
                work.wait()
            pairs.append((got, message(1 - rank, dtype)))
    neighbors.close()
    return [([got.dtype, got.cpu().tolist()], [sent.dtype, sent.tolist()]) for got, sent in pairs]


def send_int16(device: torch.device) -> str:
    with pytest.raises(TypeError) as refusal:
        dist.isend(message(0, torch.int16).to(device), (dist.get_rank() + 1) % WORKERS)
    return str(refusal.value)


@pytest.mark.parametrize("kind", ["cpu", "pretend", "cuda"])
def test_every_dtype_arrives(kind: str) -> None:
    if reason := why_unavailable(kind, WORKERS):
        pytest.skip(reason)
    results = Results(kind, {"all": exchange_all} | ({"raw": send_int16} if kind == "pretend" else {}), WORKERS)
    for pairs in results["all"]:
        arrived, sent = zip(*pairs)
        assert arrived == sent
    assert kind != "pretend" or "not supported for NCCL" in results["raw"][0]
