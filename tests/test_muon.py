"""Every kind of method trains with Muon: real, simulated and resumed workers agree."""

import pytest
import torch
from device_fixture import Results
from rule_runs import WORKERS, cases_of, weights_of

pytestmark = pytest.mark.slow
METHODS = {
    "All-Reduce": dict(strategy="allreduce"),
    "gossip": dict(strategy="gossip", order="atc"),
    "streaming gossip": dict(strategy="gossip", sync_every=2, overlap=1, outer_lr=None, outer_momentum=None),
    "DiLoCo": dict(strategy="diloco", sync_every=2),
    "overlapped Streaming DiLoCo": dict(strategy="overlapped-diloco", sync_every=2),
}


@pytest.fixture(scope="module")
def results():
    cases = cases_of({name: (keys | dict(optimizer="muon"), 3) for name, keys in METHODS.items()})
    return Results("cpu", cases, WORKERS), Results("cpu", cases, 1)


@pytest.mark.parametrize("name", METHODS)
def test_workers_agree(results, name):
    for one in results:
        assert torch.equal(weights_of(one[name]), weights_of(one[f"{name} resumed"])), "resuming differs"
    real, simulated = (weights_of(one[name]).mean(0) for one in results)
    torch.testing.assert_close(real, simulated, atol=2e-3, rtol=0)  # Muon rounds its updates to bfloat16
