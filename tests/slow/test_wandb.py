"""After any failure and resume, wandb's server has each validation once, or the log names a command that uploads it."""

import os
import re
import shlex
import shutil
import signal
import subprocess
import sys
from asyncio import CancelledError
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import PropertyMock, patch

import pytest
import wandb
from own_parts import write_project
from wandb.sdk.lib.config_util import save_config_file_from_dict
from wandb_server import WandbServer, serving

from rscd_nb.base.signals import signal_handlers
from rscd_nb.config import Config, load_config
from rscd_nb.core import Stopped, read_jsonl
from rscd_nb.jobs.slurmlab import slurm_lab
from rscd_nb.training import wandb_log
from rscd_nb.training.train import train
from rscd_nb.training.trainer import Trainer
from rscd_nb.training.wandb_log import open_run

RUN = Path("runs/a run")
KEYS = ("train.wandb=true", "train.epochs=3", "train.log_every=1", "train.strategy=allreduce")
nightly = partial(pytest.param, marks=pytest.mark.nightly)


@pytest.fixture(autouse=True)
def server(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[WandbServer]:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(wandb_log, "FIRST_TIMEOUT", 1)
    write_project(tmp_path)
    others = {name: value for name, value in os.environ.items() if not name.startswith("WANDB_")}
    with serving() as server, patch.dict(os.environ, others | server.variables(), clear=True, HOME=str(tmp_path)):
        yield server
        wandb.teardown()


def fit(in_second_validation: Callable[[], object] = lambda: None) -> None:
    def report(self: Trainer, *args: Any, usual: Callable = Trainer.report) -> None:
        if self.parallel.steps == 6:
            in_second_validation()
        usual(self, *args)

    with patch.object(Trainer, "report", report):
        train(load_config("data.toml", "train.toml", KEYS), RUN)


def crash() -> None:
    with pytest.raises(ZeroDivisionError):
        fit(lambda: 1 / 0)


def log() -> str:
    return (RUN / "log/rank0.log").read_text()


def follow_advice() -> None:
    command = shlex.split(re.findall(r"wandb sync .*", log())[-1])
    subprocess.run([sys.executable, "-m", *command], stdin=subprocess.DEVNULL, check=True, timeout=120)


def assert_complete(server: WandbServer, run: Path = RUN) -> None:
    lines = [line for line in read_jsonl(run / "metrics.jsonl") if line["kind"] == "epoch"]
    assert len(lines) == 3
    assert server.validations() == [(line["step"], line["val_loss"]) for line in lines], server.validations()
    assert not (run / wandb_log.PENDING).exists()


def rscd_train(*more: str) -> subprocess.CompletedProcess:
    words = ["train", "--data", "data.toml", "--train", "train.toml", *(f"--{key}" for key in KEYS), *more]
    return subprocess.run([sys.executable, "-m", "rscd_nb.cli", *words], capture_output=True, text=True, timeout=300)


def test_failure_during_a_validation(server: WandbServer) -> None:
    crash()
    fit()
    assert_complete(server)
    assert server.exit_codes == [1, 0] and "wandb sync" not in log()


@pytest.mark.parametrize(
    ("member", "error"),
    [
        ("Run.step", AttributeError),
        ("init", SystemExit),
        nightly("Run.log", CancelledError),
        nightly("Run.finish", SystemExit),
    ],
)
def test_any_error_is_one_warning(member: str, error: type[BaseException]) -> None:
    with patch(f"wandb.{member}", PropertyMock(side_effect=error("broken"))):
        fit()
    assert (RUN / "record.json").exists()
    assert len(re.findall(r"WARNING.*wandb", log())) == 1, log()


def test_exit_of_a_signal_handler_is_not_wandbs_error() -> None:
    with (
        signal_handlers({signal.SIGUSR2: lambda *_: sys.exit(3)}),
        patch("wandb.init", side_effect=lambda **_: signal.raise_signal(signal.SIGUSR2)),
        pytest.raises(SystemExit),
    ):
        fit()


def test_outage_until_the_end(server: WandbServer) -> None:
    crash()
    os.environ["WANDB_FINISH_TIMEOUT"], server.upload_status = "1", 503
    fit()
    assert len(server.validations()) == 1
    server.upload_status = 200
    del os.environ["WANDB_FINISH_TIMEOUT"]
    follow_advice()
    assert_complete(server)


@pytest.mark.parametrize(
    ("first", "second"), [("offline", "offline"), nightly("online", "offline"), nightly("offline", "online")]
)
def test_nodes_without_a_network(server: WandbServer, first: str, second: str) -> None:
    server.is_down = first == "offline"
    crash()
    server.is_down = second == "offline"
    fit()
    if server.is_down:
        server.is_down = False
        follow_advice()
    assert_complete(server)
    assert len(list(RUN.glob("wandb/*run-*"))) == 1
    assert log().count("does not answer") == (first, second).count("offline")


def test_trial_waits_for_a_slow_server(server: WandbServer) -> None:
    os.environ.update(WANDB_SWEEP_ID="sweep", WANDB_RUN_ID="trial")
    server.delay = 1.5
    fit()
    assert_complete(server)
    assert list(server.rows) == ["trial"] and "waiting up to 90 s" in log()


@pytest.mark.parametrize("chosen_id", [False, nightly(True)])
def test_deleted_before_resuming(server: WandbServer, chosen_id: bool) -> None:
    os.environ.update({"WANDB_RUN_ID": "mine"} if chosen_id else {})
    crash()
    server.delete_runs()
    fit()
    if chosen_id:
        follow_advice()
    assert_complete(server)


@pytest.mark.nightly
def test_deleted_during_training(server: WandbServer) -> None:
    fit(server.delete_runs)
    assert_complete(server)


@pytest.mark.nightly
def test_service_dies(server: WandbServer) -> None:
    with patch.object(subprocess.Popen, "__init__", autospec=True, side_effect=subprocess.Popen.__init__) as started:
        fit(lambda: next(c.args[0] for c in started.mock_calls if "wandb-core" in str(c.args[1:])).kill())
    assert_complete(server)


def test_finished_run_is_uploaded_by_the_same_command(server: WandbServer) -> None:
    server.upload_status = 403
    fit()
    assert not server.validations() and "run the same command again to upload" in log()
    server.upload_status = 200
    fit()
    fit()
    assert_complete(server)
    assert server.exit_codes == [0]


@pytest.mark.nightly
def test_rscd_train_uploads_a_finished_run(server: WandbServer) -> None:
    server.upload_status = 403
    assert "run the same command again" in rscd_train("--nproc", "1").stderr
    server.upload_status = 200
    rscd_train("--nproc", "1").check_returncode()
    assert_complete(server, next(Path().glob("runs/*/record.json")).parent)


@pytest.mark.nightly
def test_stop_button_saves_and_stops(server: WandbServer) -> None:
    os.environ["RSCD_CANCELLED"], server.is_stopped = "cancelled", True
    with pytest.raises(Stopped):
        fit(lambda: wandb_log.stop_button.wait(120))
    assert Path("cancelled").exists()
    server.is_stopped = False
    fit()
    assert_complete(server)
    assert server.exit_codes == [0, 0]


@pytest.mark.parametrize("is_trial", [True, nightly(False)])
def test_stop_button_with_two_workers(server: WandbServer, is_trial: bool) -> None:
    if is_trial:
        save_config_file_from_dict("sweep/values.yaml", {"train.seed": {"value": 1}})
        os.environ.update(WANDB_SWEEP_ID="sweep", WANDB_RUN_ID="trial", WANDB_SWEEP_PARAM_PATH="sweep/values.yaml")
    server.is_stopped = True
    done = rscd_train("--nproc", "2", "--train.epochs=5000")
    assert (done.returncode, server.exit_codes) == (0 if is_trial else 75, [0]), done.stderr
    assert "stopped as asked; the same command resumes from the last step" in done.stderr
    assert list(Path().glob("runs/*/checkpoints/step-*/rank0.pt"))


@pytest.mark.nightly
@pytest.mark.skipif(not shutil.which("slurmctld"), reason="Slurm is not installed")
def test_stopped_job_is_not_requeued(server: WandbServer, tmp_path: Path) -> None:
    Path("slurm").symlink_to(Path(__file__).resolve().parents[2] / "slurm")
    server.is_stopped = True
    words = ["--ntasks-per-node=1", "slurm/cpu.sh", "data.toml", "train.toml", "--set", "train.wandb=true"]
    with slurm_lab(nodes=2, cpus=8) as lab:
        job = lab.sbatch(*words, "--set", "train.epochs=5000", cwd=tmp_path, RSCD_VENV=sys.prefix, **server.variables())
        state = lab.wait(job, 300)
    text = Path(f"rscd-cpu-{job}.log").read_text()
    assert (state["JobState"], state["Restarts"], server.exit_codes) == ("COMPLETED", "0", [0]), text
    assert "stopped as asked" in text


@pytest.mark.parametrize("are_set", [False, True])
def test_wandb_variables_take_precedence(tmp_path: Path, are_set: bool) -> None:
    chosen = dict(PROJECT="course", NAME="first try", DIR=f"{tmp_path}/images", ENTITY="us", RUN_ID="a1", RUN_GROUP="g")
    os.environ.update({f"WANDB_{name}": value for name, value in chosen.items() if are_set}, WANDB_MODE="offline")
    with open_run(Config(), tmp_path) as run:
        found = [run.project, run.name, str(Path(run.dir).parents[2]), run.entity, run.id, run.group]
    expected = list(chosen.values()) if are_set else ["rscd-nb", tmp_path.name, str(tmp_path)]
    assert found[: len(expected)] == expected
