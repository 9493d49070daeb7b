"""The committed records support what Results claims. Each test is named after a claim."""

import itertools
import math
import re
from functools import cache
from pathlib import Path

import pandas as pd

from rscd_nb.analysis.runs import Run, load_benches, load_runs
from rscd_nb.analysis.statistics import interval
from rscd_nb.benchmarks.bench import had_company
from rscd_nb.clock.cluster import TCP_PAYLOAD
from rscd_nb.clock.plans import counted_bits, is_built_in, plan
from rscd_nb.distributed.streaming.auto_schedule import Conditions, choose_schedule
from rscd_nb.study.equal_traffic import (
    BASELINES,
    BLOCKING,
    BUDGETS,
    EAGER,
    EIGHT_BITS,
    FIXED_STEP,
    FP32_NOLOCO,
    NOLOCO,
    ONE_INTERVAL,
    OVERLAPPED,
    SHORTENED,
    SPARSE,
    TWO_BITS,
    UNLIMITED,
    arm_of,
    budgets_in,
    lead_over_control,
    one_machine,
    scored_trainings,
    seconds_in,
    timings,
    top1_in,
    traffic_scores,
)
from rscd_nb.study.headline import resnet_scores, runs_by_label
from rscd_nb.study.more_workers import sixteen_workers
from rscd_nb.study.resnet_times import StepTimes, best_allreduce, resnet_shapes, training_times
from rscd_nb.study.results_numbers import results_numbers
from rscd_nb.study.road_surfaces import (
    ACCUMULATED,
    ALLREDUCE,
    BF16,
    DECENT,
    DILOCO,
    HALVED,
    INSIDE,
    LOCAL,
    MACHINES,
    ONCE,
    ONE,
    POWERSGD,
    STREAM,
)
from rscd_nb.study.same_rate import SAME_RATE_ARMS, by_optimizer, same_rate_losses, same_rate_scores
from rscd_nb.study.skew_statistics import ABLATIONS, DIRICHLET, DISJOINT, GOSSIP, IID, skew_scores
from rscd_nb.study.traffic_gpt import gpt_losses, gpt_runs
from rscd_nb.study.traffic_search import tuning_runs
from rscd_nb.study.traffic_times import COMPUTE, LATENCY, trained_job

ROOT = Path(__file__).parents[1]
RECORDS = ROOT / "reports/records"
SLOW, GIGABIT, FAST = 100, 1000, 25_000  # Mbit/s


@cache
def runs() -> list[Run]:
    return load_runs(RECORDS)


@cache
def steps() -> StepTimes:
    return StepTimes(load_benches(RECORDS))


@cache
def times() -> pd.DataFrame:
    return training_times(runs_by_label(runs()), steps())


def sign(differences: pd.Series) -> int:
    """The sign of a paired difference, or zero if its interval contains zero."""
    mean, margin = interval(differences)
    assert math.isfinite(margin), "a seed has no partner"
    return (mean > margin) - (mean < -margin)


def test_the_page_has_the_records_numbers():
    page = (ROOT / "nbs/analysis/results.ipynb").read_text()
    shown = {*re.findall(r'<span data-value=\\"(\w+)\\">(.*?)</span>', page)}
    assert shown == {(name, str(value)) for name, value in results_numbers(RECORDS).items()}, "run make reports"


# ResNet-50 on road surfaces, and slow links


def iid_top1() -> pd.DataFrame:
    return resnet_scores(runs()).query("alpha == inf").pivot(index="seed", columns="label", values="top1")


def test_benchmarks_ran_on_two_idle_machines_of_four_workers():
    for bench in steps().benches:
        assert not had_company(bench) and (bench["workers"], bench["machines"]) == (8, 2)
    assert [*steps().measured.index] == [SLOW, GIGABIT, FAST]


def test_fine_tunings_have_five_seeds():
    assert {*resnet_scores(runs()).groupby(["label", "alpha"]).size()} == {5}


def test_gossip_and_local_sgd_lose_no_measurable_accuracy():
    top1 = iid_top1()
    for label in (DECENT, STREAM, LOCAL):
        assert sign(top1[label] - top1[ALLREDUCE]) >= 0, label


def test_what_five_seeds_resolve_on_slow_links():
    top1 = iid_top1()
    assert [sign(top1[STREAM] - top1[label]) for label in (ONE, LOCAL, HALVED, ONCE)] == [0, 0, 1, 1]
    assert sign(top1[MACHINES] - top1[ACCUMULATED]) == 0


def test_each_speedup_exceeds_five_percent():
    for mbit, faster, slower in [
        (FAST, DECENT, ALLREDUCE),
        (FAST, DECENT, BF16),
        (GIGABIT, MACHINES, POWERSGD),
        (SLOW, STREAM, ACCUMULATED),
        (SLOW, LOCAL, ONE),
        (SLOW, STREAM, ONE),
    ]:
        assert times()[slower][mbit] > 1.05 * times()[faster][mbit], (mbit, faster, slower)


def test_powersgd_is_the_fastest_allreduce_on_the_slower_links():
    assert [*best_allreduce(steps())[[FAST, GIGABIT, SLOW]]] == [BF16, POWERSGD, POWERSGD]


def test_compression_gains_nothing_on_the_fastest_link():
    assert steps().measured.loc[FAST].drop(["compute only", INSIDE]).idxmin() == DECENT


def test_the_slowest_link_bounds_powersgd_and_gossip():
    assert abs(steps().simulated(POWERSGD, SLOW) / steps().simulated(MACHINES, SLOW) - 1) < 0.15


def test_accumulation_and_local_sgd_finish_before_gossip():
    assert times().loc[GIGABIT, [ACCUMULATED, LOCAL]].max() < times()[MACHINES][GIGABIT]
    assert times()[LOCAL][SLOW] < times()[STREAM][SLOW]


def test_diloco_makes_two_machines_slower_than_one():
    assert times()[DILOCO][SLOW] > times()[ONE][SLOW]


# Gossip against averaging less often


@cache
def traffic() -> pd.DataFrame:
    return traffic_scores(runs())


def runs_of(setting: str) -> list[Run]:
    return [run for seeds in scored_trainings(runs()) for run in seeds if arm_of(run)[0] == BUDGETS[setting]]


def bits_sent(run: Run) -> float:
    """Per weight and step."""
    return 8 * run.record["bytes_sent"] / run.record["steps"] / run.record["parameters"]


def budget(mbit: float) -> float:
    """The bits per weight that a link carries during a step of ResNet-50."""
    return 1e6 * mbit * steps().benches[0]["sleep"] / runs_by_label(runs())[ONE].record["parameters"]


def top1_of(setting: str) -> pd.DataFrame:
    return top1_in(traffic(), BUDGETS[setting])


def leads(setting: str, method: str) -> dict[str, int]:
    """The sign of a method's lead in accuracy over each baseline."""
    top1 = top1_of(setting)
    return {label: sign(top1[method] - top1[label]) for label in BASELINES.values() if label in top1}


def test_every_method_with_test_scores_has_a_row():
    others = {seeds[0].record["arm"] for seeds in scored_trainings(runs()) if not arm_of(seeds[0])[1]}
    assert others <= {*SAME_RATE_ARMS}


def test_no_baseline_has_less_tuning_than_gossip_and_all_have_three_seeds():
    trials = tuning_runs(runs()).query("setting != ''").groupby(["method", "setting"]).size()
    assert trials.drop(STREAM).min() == trials[STREAM].max()
    assert {*traffic().groupby(["setting", "method", "machines", "seconds"]).size()} == {3}


def test_the_clock_plans_the_messages_that_each_run_sent():
    assert steps().benches[0]["sleep"] == COMPUTE
    for run, *_ in scored_trainings(runs()):
        job, length, sent = trained_job(run), run.record["steps"], run.record["bytes_sent"]
        if not is_built_in(job.cfg):  # the clock replays its recording
            continue
        planned = plan(job, length, counted_bits(job, length, sent)).bytes_from(0)
        assert 0.99 * sent <= planned <= 1.001 * sent, run.record["arm"]  # a plan has no padding


def test_every_method_is_timed_with_about_its_budget():
    allowed = {setting.name: budget(setting.mbit) for setting in BUDGETS.values()}
    for row in timings(runs()).query("method != @FP32_NOLOCO").to_dict("records"):
        is_half = (row["setting"], row["method"]) == (BUDGETS["eight_fast"].name, STREAM)
        assert 0.6 < row["bits"] * (2 if is_half else 1) / allowed[row["setting"]] < 1.1, row


def test_gossip_at_a_gigabit_has_the_schedule_that_auto_chooses():
    link = Conditions(COMPUTE, TCP_PAYLOAD * GIGABIT * 1e6 / 8, latency=2 * LATENCY)  # a request and a message
    chosen = choose_schedule(link, resnet_shapes().parameters, "int2")
    rules = [run.rule for run in runs_of("eight_fast") if arm_of(run)[1] == STREAM]
    assert {(rule["sync_every"], rule["overlap"], rule["wire"]) for rule in rules} == {chosen[:3]}


def test_only_one_baseline_has_a_fixed_overlap():
    trials = tuning_runs(runs())
    best = trials.loc[trials.groupby(["setting", "method"])["loss"].idxmin()]
    overlapping = best[best["method"].isin(BASELINES.values()) & (best["overlap"] > 0)]
    assert [*zip(overlapping["method"], overlapping["overlap"])] == [(OVERLAPPED, 2)] * len(BUDGETS)


def test_eight_machines_stay_within_their_budget():
    for setting, bits, least in [("eight_slow", budget(SLOW), 0.9), ("eight_fast", budget(GIGABIT), 0.7)]:
        for run in (run for run in runs_of(setting) if run.rule["strategy"] != "allreduce"):
            if (method := arm_of(run)[1]) == FP32_NOLOCO:
                continue
            sends_to_all = run.rule["strategy"] in ("diloco", "eager-diloco") and run.rule["exchange"] == "all-gather"
            most = {OVERLAPPED: 1.02, NOLOCO: 1.05}.get(method, 1)  # padded shards, and a rounded interval
            is_half = (setting, method) == ("eight_fast", STREAM)
            share = bits_sent(run) * (2 if is_half else 1) / (4 if sends_to_all else 1) / bits
            assert (0 if method == SHORTENED else least) < share < most, run.record["arm"]  # it tunes its interval


def test_rounding_favors_the_baselines_on_two_machines():
    shares = pd.DataFrame((run.rule["strategy"], bits_sent(run) / budget(SLOW)) for run in runs_of("two_slow"))
    least, most = shares.groupby(0)[1].min(), shares.groupby(0)[1].max()
    assert 0.9 < least["gossip"] <= most["gossip"] < 1 < least["diloco"] <= most["diloco"] < 1.1


def test_rounding_leaves_the_dilocos_and_local_sgd_the_same_bits_at_a_gigabit():
    dilocos = [run for run in runs_of("eight_fast") if run.rule["strategy"] == "diloco"]
    assert len({f"{bits_sent(run) / (4 if run.rule['exchange'] == 'all-gather' else 1):.1f}" for run in dilocos}) == 1


def test_only_the_winners_were_repeated_with_reduce_scatter():
    repeated = {run.record["arm"] for run in runs() if run.rule.get("exchange") == "reduce-scatter"}
    from_the_start = "short_diloco", "int8_diloco"
    winners = {f"eight_{link}_streaming_diloco" for link in ("slow", "fast")}
    assert {arm for arm in repeated if not arm.endswith(from_the_start)} == winners


def test_streaming_gossip_finishes_before_every_baseline_that_blocks_for_as_many_steps():
    for setting in budgets_in(traffic()):
        seconds = seconds_in(traffic(), setting)
        blocking = seconds.filter({*BASELINES.values()} - {OVERLAPPED, EAGER, SHORTENED})
        assert seconds[STREAM] < 0.9 * blocking.min(), setting


def test_three_baselines_take_about_gossips_time():
    seconds = seconds_in(traffic(), BUDGETS["eight_slow"])
    assert (abs(seconds[[OVERLAPPED, EAGER, SHORTENED]] / seconds[STREAM] - 1) < 0.05).all()
    assert seconds[OVERLAPPED] < seconds[STREAM]


def test_with_a_straggler_gossip_is_a_little_slower_than_overlapped_streaming_diloco():
    delayed = timings(runs()).set_index(["setting", "method"]).loc[BUDGETS["eight_slow"].name, "delayed"]
    assert 1 < delayed[STREAM] / delayed[OVERLAPPED] < 1.1


def test_gossip_trails_allreduce_on_eight_slow_machines():
    top1 = top1_of("eight_slow")
    assert sign(top1[STREAM] - top1[UNLIMITED]) == -1


def test_blocking_streaming_diloco_is_the_most_accurate_baseline_on_eight_slow_machines():
    assert top1_of("eight_slow").mean().filter(BASELINES.values()).idxmax() == BLOCKING


def test_three_seeds_resolve_one_to_two_points_on_eight_slow_machines():
    top1 = top1_of("eight_slow")
    for stream, label in itertools.product([STREAM, SPARSE], [DILOCO, BLOCKING, OVERLAPPED]):
        assert 1 <= round(interval(top1[stream] - top1[label])[1]) <= 2, (stream, label)


def test_what_three_seeds_resolve_on_eight_slow_machines():
    best = [DILOCO, BLOCKING, OVERLAPPED]
    beaten = dict.fromkeys([SHORTENED, EIGHT_BITS, EAGER, NOLOCO, LOCAL, ACCUMULATED], 1)
    assert leads("eight_slow", STREAM) == leads("eight_slow", SPARSE) == dict.fromkeys(best, 0) | beaten
    assert leads("eight_slow", FIXED_STEP) == dict.fromkeys(best, -1) | beaten


def test_the_control_resolves_the_outer_step_and_not_the_intervals():
    top1 = top1_of("eight_slow")
    assert sign(top1[ONE_INTERVAL] - top1[FIXED_STEP]) == 1
    assert sign(lead_over_control(runs(), "eight_slow_by_size", "eight_slow_one_interval")) == 0


def test_quantization_does_not_explain_nolocos_deficit():
    top1 = top1_of("eight_slow")
    assert sign(lead_over_control(runs(), "eight_slow_noloco", "eight_slow_fp32_noloco")) == 0
    assert sign(top1[STREAM] - top1[FP32_NOLOCO]) == 1


def test_gossip_finishes_between_the_two_streaming_dilocos_on_eight_fast_machines():
    seconds = seconds_in(traffic(), BUDGETS["eight_fast"]).filter([STREAM, *BASELINES.values()])
    assert [*seconds.nsmallest(3).index] == [OVERLAPPED, STREAM, BLOCKING]
    assert seconds[STREAM] < 1.05 * seconds[OVERLAPPED]


def test_what_three_seeds_resolve_on_eight_fast_machines():
    top1 = top1_of("eight_fast")
    assert {*leads("eight_fast", STREAM).values(), sign(top1[STREAM] - top1[UNLIMITED])} == {0}
    for label in (POWERSGD, LOCAL, DILOCO):
        assert sign(top1[label] - top1[TWO_BITS]) == 1, label


def test_three_seeds_resolve_nothing_on_two_machines():
    assert {*leads("two_slow", STREAM).values(), *leads("two_slow", SPARSE).values()} == {0}


def test_on_two_machines_only_the_overlapped_baseline_finishes_before_one_machine():
    seconds = seconds_in(traffic(), BUDGETS["two_slow"])
    assert seconds.filter(BASELINES.values()).drop(OVERLAPPED).min() > max(one_machine(traffic()))
    assert 0.95 < seconds[OVERLAPPED] / seconds[STREAM] < 1


def test_the_gpts_baselines_have_more_tuning_and_about_equal_traffic():
    table = gpt_runs(RECORDS).query("method != @UNLIMITED")
    counts = table.groupby(["method", "is_final"]).size().unstack()
    assert {*counts[True]} == {3} and counts[False].drop(STREAM).min() > counts[False][STREAM] == 12
    assert gpt_runs(RECORDS)["python"].nunique() == 1, "each version of Python has another text"
    finals = table[table["is_final"]]
    assert finals["bits"].max() < 1.1 * finals["bits"].min()


def test_what_three_seeds_resolve_with_the_gpt():
    losses = gpt_losses(gpt_runs(RECORDS))
    signs = {label: sign(losses[STREAM] - losses[label]) for label in losses.drop(columns=STREAM)}
    assert signs == {UNLIMITED: 1, BLOCKING: 0, OVERLAPPED: 0}


# At All-Reduce's learning rate


def at_adamws_rate() -> pd.DataFrame:
    return by_optimizer(same_rate_scores(runs()))["AdamW"]


def test_gossip_misses_the_goal_with_each_optimizer():
    tables = by_optimizer(same_rate_scores(runs()))
    assert [*tables] == ["SGD", "AdamW", "Muon"]
    for name, top1 in tables.items():
        assert top1.count().tolist() == [3] * 3 and (top1[UNLIMITED] - top1[STREAM]).mean() > 1, name


def test_with_adamw_gossip_loses_about_as_much_as_with_its_tuned_rate():
    assert abs((at_adamws_rate()[STREAM] - top1_of("eight_slow")[STREAM]).mean()) < 0.5


def test_overlapped_streaming_diloco_diverges_with_sgd():
    losses = [
        run.record["final"]["val_loss"] for run in runs() if run.record["arm"] == "same_rate_sgd_overlapped_diloco"
    ]
    assert len(losses) == 3 and min(losses) > 10 * math.log(10), "ten times the loss of a uniform guess"


def test_overlapped_streaming_diloco_diverges_in_one_seed_with_muon():
    top1 = by_optimizer(same_rate_scores(runs()))["Muon"]
    assert (top1[OVERLAPPED] < top1[UNLIMITED] / 2).sum() == 1
    assert (top1[OVERLAPPED] < top1[STREAM]).all()


def test_gossip_leads_overlapped_streaming_diloco_at_twice_its_best_rate():
    top1 = at_adamws_rate()
    assert sign(top1[STREAM] - top1[OVERLAPPED]) == 1
    rates = {seeds[0].record["arm"]: seeds[0].record["config"]["train"]["lr"] for seeds in scored_trainings(runs())}
    assert rates["same_rate_adamw_overlapped_diloco"] == 2 * rates["eight_slow_overlapped_diloco"]


def test_with_the_gpt_gossip_trails_allreduce_and_ties_with_overlapped_streaming_diloco():
    losses = by_optimizer(same_rate_losses(RECORDS))
    assert {name: table.count().tolist() for name, table in losses.items()} == {"AdamW": [3] * 3, "Muon": [3] * 3}
    for name, table in losses.items():
        assert [sign(table[STREAM] - table[label]) for label in (UNLIMITED, OVERLAPPED)] == [1, 0], name


# Non-IID data


def by_seed(data: str, column: str) -> pd.DataFrame:
    return skew_scores(runs(), data).pivot(index="seed", columns=["split", "arm"], values=column)


def test_skewed_fine_tunings_have_five_seeds_and_trainings_from_scratch_three():
    for data, seeds in {"pavements_grouped": 5, "cifar10": 3}.items():
        assert {*skew_scores(runs(), data).groupby(["arm", "split"]).size()} == {seeds}


def test_only_the_means_of_skewed_fine_tunings_are_within_two_points():
    for split in (DIRICHLET, DISJOINT):
        mean, margin = interval(by_seed("pavements_grouped", "gain")[split, GOSSIP])
        assert mean - margin < -2 < mean, split


def test_gossip_fine_tunes_as_well_as_allreduce_on_the_same_split():
    top1 = by_seed("pavements_grouped", "top1")
    for split in (DIRICHLET, DISJOINT):
        assert sign(top1[split, GOSSIP] - top1[split, "sync_allreduce"]) == 0, split


def test_gossip_from_scratch_loses_nothing_measurable_on_iid_data():
    assert sign(by_seed("cifar10", "gain")[IID, GOSSIP]) == 0


def test_hierarchical_allreduce_is_more_accurate_than_gossip_with_fewer_bytes():
    gains = by_seed("cifar10", "gain")[DISJOINT]
    assert sign(gains["sync_hierarchical"] - gains[GOSSIP]) == 1
    sent = skew_scores(runs(), "cifar10").groupby("arm")["bytes"].mean()
    assert sent["sync_hierarchical"] < sent[GOSSIP]


def test_every_part_helps_with_disjoint_classes():
    gains = by_seed("cifar10", "gain")[DISJOINT].mean()
    assert gains[[*ABLATIONS]].max() < gains[GOSSIP]


def test_weighting_by_shard_makes_no_measurable_difference():
    gains = by_seed("cifar10", "gain")[DIRICHLET]
    assert sign(gains["sync_unweighted"] - gains[GOSSIP]) == 0


def test_exact_statistics_lose_nothing_measurable():
    assert sign(by_seed("cifar10", "gain")[DISJOINT, "sync_all"]) == 0


# More workers


def test_sixteen_workers_have_the_seeds_of_the_caption():
    seeds = sixteen_workers(runs())["seeds"]
    three = ["powersgd8", "gossip_defaults", "decent_dp"]
    assert {*seeds[three]} == {3} and {*seeds.drop(three)} == {5}


def test_two_rounds_in_every_step_are_the_best_use_of_gossips_bits():
    arms = sixteen_workers(runs())
    gain, bits = arms["gain"], arms["bits"]
    assert -1.5 < gain["gossip_2_rounds"] < -0.5 < gain["allreduce_int4"]
    assert abs(gain["gossip_4_rounds"] - gain["gossip_2_rounds"]) < 0.3
    assert gain["gossip_early_rounds"] < gain["gossip_2_rounds"]
    assert abs(bits["gossip_early_rounds"] - bits["gossip_2_rounds"]) < 0.1


def test_both_orders_lose_alike():
    awc, atc = sixteen_workers(runs(), {"gossip_defaults_machines": "awc", "gossip_machines_atc": "atc"})["gain"]
    assert abs(awc - atc) < 0.3


def test_allreduces_rate_is_decent_dps_best_of_three():
    tuning = [run for run in runs() if (run.record["arm"], run.setting.workers) == ("tuning_decent_dp", 16)]
    assert len(tuning) == 3 and max(tuning, key=lambda run: run.top1).rule["lr"] == 16e-3
