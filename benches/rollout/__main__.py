"""Measures how long many clients need for the same image, from clusters of several sizes and from one zot.

Needs root. FLOTILLA_BIN (target/release/flotilla) and ZOT_BIN (zot) name the programs; zot is optional.
Exit status: 1 if --check finds a missed goal, 2 for a wrong call, 3 if the measurement fails.
"""

import argparse
import json
import os
import shutil
import signal
import sys
import tempfile
from dataclasses import asdict
from pathlib import Path

from cases import Case, Result, Workload, measure_cluster, measure_zot
from cluster import FOUNDERS, ClusterOptions, start_cluster
from network import Network, run
from report import MIB, as_json, missed_goals, registry_name, table
from servers import NotReadyError, start_upstream, start_zot

# This variable is set once the program runs in its own namespaces.
IN_NAMESPACES = "ROLLOUT_IN_NAMESPACES"

# The most nodes that the Helm chart allows.
NODES_MAX = 21

# Small blobs are stored in the log, and have no holders.
SIZE_MIB_MIN = 1


def main() -> int:
    """Runs the benchmark, and returns the exit status."""
    arguments = parse_arguments()
    if IN_NAMESPACES not in os.environ:
        # The network and its mounts are private, so the machine cannot reach these servers.
        os.environ[IN_NAMESPACES] = "1"
        os.execvp("unshare", ["unshare", "--net", "--mount", sys.executable, *sys.argv])
    # The servers are then killed, as after Ctrl-C.
    signal.signal(signal.SIGTERM, signal.default_int_handler)

    network = Network(arguments.rate)
    workload = Workload(
        clients=arguments.clients,
        layer_bytes=round(arguments.layer_mib * MIB),
        image_bytes=round(arguments.image_mib * MIB),
        link_bytes_per_second=network.bytes_per_second,
    )
    version = run(arguments.flotilla, "--version").strip()
    print(f"{version}, {workload.clients} clients, {'three' if arguments.zones else 'no'} zones")
    print(f"Links: {network.describe()}")
    if arguments.zones and not network.has_iptables:
        print("iptables is not available, so the packets between zones are not counted.")
    if arguments.zot is None:
        print("zot is left out: install it, or set ZOT_BIN.")
    sys.stdout.flush()

    if arguments.keep:
        arguments.keep.mkdir(parents=True)
        results = measure_all(arguments, workload, network, arguments.keep)
    else:
        # /tmp may be in memory.
        with tempfile.TemporaryDirectory(prefix="rollout.", dir="/var/tmp") as directory:
            results = measure_all(arguments, workload, network, Path(directory))

    print(f"\n{table(results)}")
    missed = missed_goals(results)
    if missed:
        print("\nMissed goals:", *missed, sep="\n  ")
    if arguments.json:
        document = {
            "version": version,
            "links": network.describe(),
            "zones": arguments.zones,
            "workload": asdict(workload),
            "results": [as_json(result, results) for result in results],
            "missed_goals": missed,
        }
        arguments.json.write_text(json.dumps(document, indent=2) + "\n")
    return 1 if arguments.check and missed else 0


def measure_all(arguments: argparse.Namespace, workload: Workload, network: Network, directory: Path) -> list[Result]:
    """Measures each cluster and then zot. Only one of them runs at a time."""
    cases = [case for case in Case if case in arguments.case]
    options = ClusterOptions(arguments.flotilla, arguments.zones, arguments.serve_option)
    results = []

    def record(result: Result) -> None:
        print(f"{result.case}, {registry_name(result)}: {result.rollout.seconds:.2f} s", file=sys.stderr)
        results.append(result)

    with start_upstream(network, directory) as upstream:
        for size in arguments.nodes:
            with start_cluster(size, options, network, directory / f"{size}-nodes") as cluster:
                print(f"{size} nodes are ready", file=sys.stderr)
                cluster.cache(upstream)
                for case in cases:
                    if case.applies_to(size):
                        record(measure_cluster(case, workload, cluster, directory))
    if arguments.zot is not None:
        with start_zot(arguments.zot, network, directory) as zot:
            for case in cases:
                if case.applies_to(None):
                    record(measure_zot(case, workload, zot))
    return results


def parse_arguments() -> argparse.Namespace:
    """The options, and the paths of the programs in `flotilla` and `zot`. Exits if the call is wrong."""
    parser = argparse.ArgumentParser(prog="python3 benches/rollout", description=__doc__)
    add = parser.add_argument
    add("--nodes", type=size_list, default=[3, 6, 9], metavar="N,…", help="sizes of the clusters (3,6,9)")
    add("--case", type=case_list, default=list(Case), metavar="NAME,…", help=f"cases to run ({','.join(Case)})")
    add("--clients", type=int, default=90, metavar="N", help="number of clients that pull at once (90)")
    add("--rate", type=float, default=100, metavar="MBIT", help="outgoing link of each server, in Mbit/s (100)")
    add("--layer-mib", type=float, default=4, metavar="MIB", help="size of the layer in all cases but `image` (4)")
    add("--image-mib", type=float, default=8, metavar="MIB", help="size of all layers in the case `image` (8)")
    add("--no-zones", dest="zones", action="store_false", help="do not tell the nodes their zones")
    add("--serve-option", action="append", default=[], metavar="OPTION", help="pass an option to `flotilla serve`")
    add("--check", action="store_true", help="exit with 1 if a goal is missed")
    add("--json", type=Path, metavar="FILE", help="also write the results to this file")
    add("--keep", type=Path, metavar="DIR", help="keep the servers' logs and data in this new directory")
    arguments = parser.parse_args()

    if not all(FOUNDERS <= size <= NODES_MAX for size in arguments.nodes):
        parser.error(f"a cluster must have {FOUNDERS} to {NODES_MAX} nodes")
    if not any(case.applies_to(size) for case in arguments.case for size in arguments.nodes):
        parser.error("the case `kill` needs more than three nodes")
    if arguments.clients < 1 or arguments.rate <= 0:
        parser.error("--clients and --rate must be positive")
    if min(arguments.layer_mib, arguments.image_mib) < SIZE_MIB_MIN:
        parser.error(f"--layer-mib and --image-mib must be at least {SIZE_MIB_MIN}")
    if arguments.keep and arguments.keep.exists():
        parser.error(f"{arguments.keep} already exists")
    if os.geteuid() != 0:
        parser.error("only root can create the network namespaces")

    release_build = Path(__file__).resolve().parents[2] / "target/release/flotilla"
    flotilla = os.environ.get("FLOTILLA_BIN", str(release_build))
    arguments.flotilla = shutil.which(flotilla)
    if arguments.flotilla is None:
        parser.error(f"{flotilla} is missing: build it, or set FLOTILLA_BIN")
    arguments.zot = shutil.which(os.environ.get("ZOT_BIN", "zot"))
    return arguments


def size_list(text: str) -> list[int]:
    """Parses numbers that are separated by commas."""
    return sorted({int(size) for size in text.split(",")})


def case_list(text: str) -> list[Case]:
    """Parses names of cases that are separated by commas."""
    return [Case(name) for name in text.split(",")]


if __name__ == "__main__":
    try:
        sys.exit(main())
    except (NotReadyError, OSError, RuntimeError) as error:
        print(f"error: {error}", file=sys.stderr)
        sys.exit(3)
    except KeyboardInterrupt:
        sys.exit(128 + signal.SIGINT)
