"""Streaming DiLoCo (Douillard et al. 2025, Algorithm 2) that never waits for the link, as an update rule.

The model has `sync_every` fragments of equal size, so one leaves in each step. Its reduce-scatter has `overlap - 1`
steps to arrive, and its all-gather one more. Both rounds are quantized, with error feedback.

A worker merges its weights with the new shared ones by `alpha`. `merge` says which of its weights these are, and it
keeps all progress since then:

    "after"    those after the last overlapped update, as published
    "before"   those before that update, as in our DiLoCo
    "sent"     those that it sent, as in streaming gossip"""

from collections import deque
from typing import Any

import torch
from torch import Tensor

from rscd_nb.algorithms.rule_usage import ANY_INTERVAL, outer_step_of
from rscd_nb.algorithms.update_rule import UpdateRule
from rscd_nb.distributed.quantized import FORMATS

Exchange = dict[str, Any]  # a fragment's number, its weights when it left, this worker's own part, and the handle


class OverlappedDiLoCo(UpdateRule):
    """Sends one fragment in each step, and merges it `overlap` steps later."""

    supported_options = {"sync_every": ANY_INTERVAL, "wire": FORMATS, "overlap": (3, 2), "topology": ("complete",)}
    alpha: float = 0.5  # the share of a worker's own weights
    merge: str = "after"
    warm_up: int = 0  # intervals, in which the outer step grows from the plain mean
    follows_lr: bool = False  # whether the momentum decays at least as fast as the learning rate
    fine_ends: bool = False  # whether the first and the last shard of the model, with those layers, have eight bits

    def setup(self, x: Tensor) -> None:
        self.shared = x.clone()
        self.momentum, self.error, self.sum_error = (torch.zeros_like(x) for _ in range(3))
        self.scattered: deque[Exchange] = deque()
        self.gathered: Exchange | None = None
        self.rates: dict[int, float] = {}  # the learning rate at each fragment's last outer step

    def step(self, x: Tensor, g: Tensor) -> Tensor:
        trained = self.update(x, g)
        if self.gathered:
            self._apply(self.gathered, x, trained)
        if len(self.scattered) == self.cfg.overlap - 1:
            self.gathered = self._gather(self.scattered.popleft())
        self.scattered.append(self._scatter(self.steps % self.cfg.sync_every, trained))
        return trained

    def _fragment(self, flat: Tensor, number: int) -> Tensor:
        return flat.tensor_split(self.cfg.sync_every)[number]

    def _quantize(self, number: int, shard: int, value: Tensor, error: Tensor) -> Any:
        """Return the message of `value + error` for a fragment's shard, and leave its rounding error in `error`."""
        is_end = number * self.world_size + shard in (0, self.cfg.sync_every * self.world_size - 1)
        message = self.quantize(error.add_(value), "int8" if self.fine_ends and is_end else self.cfg.wire)
        error.sub_(message.decode())
        return message

    def _scatter(self, number: int, x: Tensor) -> Exchange:
        """Start sending each worker its shard of the fragment's outer gradient."""
        sent = self._fragment(x, number).clone()
        changes = (self._fragment(self.shared, number) - sent).tensor_split(self.world_size)
        errors = self._fragment(self.error, number).tensor_split(self.world_size)
        messages = {k: self._quantize(number, k, *shard) for k, shard in enumerate(zip(changes, errors))}
        own = messages.pop(self.rank).decode()
        return {"number": number, "sent": sent, "own": own, "handle": self.start_exchange(messages)}

    def _gather(self, exchange: Exchange) -> Exchange:
        """Start sending the mean of this worker's shard to all others."""
        mean = sum(exchange["handle"].wait().values(), exchange["own"]) / self.world_size
        error = self._fragment(self.sum_error, exchange["number"]).tensor_split(self.world_size)[self.rank]
        message = self._quantize(exchange["number"], self.rank, mean, error)
        return exchange | {"own": message.decode(), "handle": self.start_exchange(message)}

    def _outer_step(self) -> tuple[float, float]:
        eta, beta = outer_step_of(self.cfg)
        done = min(1.0, self.steps // self.cfg.sync_every / self.warm_up) if self.warm_up else 1.0
        return 1 + done * (eta - 1), done * beta

    def _decay(self, number: int, beta: float) -> float:
        earlier, self.rates[number] = self.rates.get(number), self.lr
        return min(beta, self.lr / earlier) if self.follows_lr and earlier else beta

    def _apply(self, exchange: Exchange, before: Tensor, after: Tensor) -> None:
        """Take the outer step, and merge its result into `after`."""
        shards = exchange["handle"].wait() | {self.rank: exchange["own"]}
        gradient = torch.cat([shards[rank] for rank in range(self.world_size)])
        shared, momentum, before, after = (
            self._fragment(flat, exchange["number"]) for flat in (self.shared, self.momentum, before, after)
        )
        eta, beta = self._outer_step()
        momentum.mul_(self._decay(exchange["number"], beta)).add_(gradient)
        shared.sub_(gradient + beta * momentum, alpha=eta)
        own = {"after": after, "before": before, "sent": exchange["sent"]}[self.merge]
        after.add_(shared - own, alpha=1 - self.alpha)
