"""Time training steps on a new Ray cluster whose hosts are network namespaces."""

from __future__ import annotations

import argparse
import contextlib
import json
import sys
from functools import partial

from benchmarks.accumulator.whole_rounds.benchmark import GLOO, OURS, Times
from benchmarks.accumulator.whole_rounds.timing import Turns
from benchmarks.harness.report import figures_tables
from benchmarks.ray_hosts import hosts
from benchmarks.ray_hosts.benchmark import ACTOR, FALLBACK, ONE_HOST, SYSTEMS, THREE_HOSTS, missing, step_figures
from benchmarks.ray_hosts.cases import CASES, Case
from benchmarks.ray_hosts.timing import alternate
from gradquorum.core.engine import available_engines


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.ray_hosts", description=__doc__)
    parser.add_argument("cases", nargs="+", choices=CASES, metavar="CASE", help=" ".join(CASES))
    parser.add_argument("--one-host", action="store_true", help="put the workers on the chief's host")
    parser.add_argument("--systems", nargs="+", choices=SYSTEMS, default=list(SYSTEMS), help="default: all")
    parser.add_argument("--turns", type=int, default=5, help="timed turns per system")
    parser.add_argument("--seconds", type=float, default=0.5, help="the length of a turn")
    parser.add_argument("--engine", choices=available_engines(), default=available_engines()[0])
    parser.add_argument("--json", action="store_true", help="print all turns instead of their medians")
    sizes = parser.add_argument_group("sizes", "These replace the sizes of the named cases.")
    for field in Case._fields:
        sizes.add_argument(f"--{field.replace('_', '-')}", type=int, metavar="N")
    return parser.parse_args()


def compare(given: argparse.Namespace) -> dict[str, Times]:
    """Start the cluster, and return the turns of each case, by its label."""
    from benchmarks.ray_hosts import systems

    sizes = {field: getattr(given, field) for field in Case._fields if getattr(given, field) is not None}
    cases = [CASES[name]._replace(**sizes) for name in given.cases]
    makers = {
        OURS: partial(systems.ours, engine=given.engine, direct=True),
        FALLBACK: partial(systems.ours, engine=given.engine, direct=False),
        ACTOR: systems.one_actor,
        GLOO: systems.gloo,
    }
    others = () if given.one_host else hosts.OTHERS
    hosts.start_cluster(others)
    num_workers = max(case.num_workers for case in cases)
    workers = {SYSTEMS[name]: systems.start_workers(num_workers, others or [hosts.HEAD]) for name in given.systems}
    times = {}
    for case in cases:
        with contextlib.ExitStack() as stack:
            compared = {
                name: stack.enter_context(makers[name](case, own[: case.num_workers])) for name, own in workers.items()
            }
            times[case.label] = alternate(compared, case, Turns(given.turns, given.seconds))
    return times


def main() -> None:
    given = parse()
    if not hosts.is_isolated():
        if skipped := missing():
            sys.exit("\n".join(skipped))
        sys.exit(hosts.run_isolated([sys.executable, "-m", "benchmarks.ray_hosts", *sys.argv[1:]]))
    times = compare(given)
    if given.json:
        print(json.dumps(times))
    else:
        print(figures_tables(list(step_figures(ONE_HOST if given.one_host else THREE_HOSTS, times))))


if __name__ == "__main__":
    main()
