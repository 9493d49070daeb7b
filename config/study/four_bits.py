"""Two other ways to spend the bandwidth of two gossip rounds, for more_workers.toml. For simulated workers."""

import torch
from torch import Tensor, nn

from rscd_nb.algorithms.gossip import Gossip
from rscd_nb.config import TrainConfig
from rscd_nb.distributed.comm.process_group import World
from rscd_nb.distributed.comm.transport import Exchange, MemoryExchange
from rscd_nb.distributed.compression import BLOCK, Int2, WireSettings
from rscd_nb.distributed.replica.bucket import SharedMoment


class EarlyRounds(Gossip):
    "All of `train.rounds_per_step` in the first third of training, and one round afterwards."

    supported_options = Gossip.supported_options | {"rounds_per_step": (2, 3, 4, 5, 6)}

    def __init__(self, model: nn.Module, cfg: TrainConfig, steps_per_epoch: int, world: World) -> None:
        super().__init__(model, cfg, steps_per_epoch, world)
        self.early_steps = cfg.epochs * steps_per_epoch // 3

    def another_round(self) -> None:
        if self.steps <= self.early_steps:
            super().another_round()


class FirstMoment(SharedMoment):
    """Adam's first moment on its way to the peer, in two bits.

    It is sent relative to the root of the second moment. Otherwise the quantization error of a block is a huge update
    for those of its weights that have tiny gradients, and training diverges."""

    def __init__(self, optimizer: torch.optim.Optimizer, channel: int) -> None:
        self.optimizer, self.channel, self.pending = optimizer, channel, None
        self.format = Int2([], WireSettings())

    @property
    def shared(self) -> list[Tensor]:
        return [state["exp_avg"] for state in self.optimizer.state.values()]

    @property
    def roots(self) -> list[Tensor]:
        return [state["exp_avg_sq"].sqrt().add_(1e-8) for state in self.optimizer.state.values()]

    def zeros(self) -> Tensor:
        "A flat tensor with room for the moments, each in whole blocks."
        return self.shared[0].new_zeros(sum(self.sizes))

    @property
    def sizes(self) -> list[int]:
        return [-(-moment.numel() // BLOCK) * BLOCK for moment in self.shared]

    def send(self, exchange: Exchange | MemoryExchange, group: tuple[int, ...]) -> int:
        flat = self.zeros()
        for moment, root, place in zip(self.shared, self.roots, flat.split(self.sizes)):
            torch.div(moment, root, out=place[: moment.numel()].view(moment.shape))
        self.pending = exchange.start(self.format.encode(flat, [self.zeros()], 0), group, self.channel)
        return self.pending.bytes

    def mix(self, rank: int, step: float) -> None:
        "Add the mean of the messages minus the own one."
        if not (pending := self.pending):
            return
        pending.wait()
        change = self.zeros()
        for member, message in zip(pending.group, pending.messages):
            self.format.add(change, message, step * (1 / len(pending.group) - (member == rank)))
        for moment, root, place in zip(self.shared, self.roots, change.split(self.sizes)):
            moment.addcmul_(place[: moment.numel()].view(moment.shape), root)
        self.pending = None


class MixedMomentum(Gossip):
    "One gossip round, in which peers average Adam's first moment as well as the weights."

    def __init__(self, model: nn.Module, cfg: TrainConfig, steps_per_epoch: int, world: World) -> None:
        super().__init__(model, cfg, steps_per_epoch, world)
        for bucket in self.buckets:
            bucket.moment = FirstMoment(bucket.optimizer, len(self.buckets) + bucket.channel)
