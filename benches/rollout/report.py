"""The table of results, and the goals that `--check` enforces."""

from dataclasses import asdict

from cases import Case, Result
from cluster import ZONES
from watch import Observations

MIB = 1 << 20

# Speed-ups are relative to a cluster of this size.
BASE_NODES = 3

# For the case `layer`, by the number of nodes: by which factor the bytes on the busiest link must shrink at least.
RELIEF_MIN = {6: 1.7, 9: 2.3}

# The least speed-up of that case. It is lower, because a rollout of a few seconds does not keep every link full.
SPEED_UP_MIN = {6: 1.2, 9: 1.5}

MEMORY_BYTES_MAX = 512 * MIB

# What a node may send to each other node besides blobs: Raft, pings, and the statuses that this program asks for.
BACKGROUND_BYTES_PER_SECOND = 8 << 10

UNKNOWN = "?"
NOT_APPLICABLE = "-"


def speed_up(result: Result, results: list[Result], nodes: int | None) -> float | None:
    """How many times as fast a result is as the same case on `nodes` nodes, or on zot if that is `None`."""
    for other in results:
        if other.case is result.case and other.nodes == nodes:
            return other.rollout.seconds / result.rollout.seconds
    return None


def registry_name(result: Result) -> str:
    """What was measured."""
    return "zot" if result.nodes is None else f"{result.nodes} nodes"


def table(results: list[Result]) -> str:
    """One row for each result, grouped by case."""
    rows = [table_row(result, results) for case in Case for result in results if result.case is case]
    # The row of a cluster has all columns.
    titles = list(max(rows, key=len))
    lines = [titles]
    for row in rows:
        lines.append([row.get(title, NOT_APPLICABLE) for title in titles])
    widths = [max(len(cell) for cell in column) for column in zip(*lines)]
    return "\n".join("  ".join(cell.rjust(width) for cell, width in zip(line, widths)) for line in lines)


def table_row(result: Result, results: list[Result]) -> dict[str, str]:
    """The cells of a row, by the titles of their columns."""
    rollout = result.rollout
    row = {
        "case": result.case.value,
        "registry": registry_name(result),
        "seconds": f"{rollout.seconds:.2f}",
        "vs 3": format_ratio(speed_up(result, results, BASE_NODES)),
        "vs zot": format_ratio(speed_up(result, results, None)),
        "copies": f"{rollout.copies_sent_max:.1f}",
        "failed": str(rollout.failed_pulls),
        "RSS MiB": f"{rollout.peak_memory_bytes / MIB:.0f}",
        "CPU": f"{rollout.cpu_busy:.0%}",
    }
    if result.case is Case.KILL:
        row["failed"] += f" (+{rollout.failed_pulls_at_killed_node})"
    if result.cluster is not None:
        row["cross-zone MiB"] = format_mib(result.cluster.cross_zone_pull_bytes)
        row["packets MiB"] = format_mib(result.cluster.cross_zone_packet_bytes)
        row["election"] = "yes" if result.cluster.term_changed else "no"
        row["away"] = str(result.cluster.away_reports)
        row["repair"] = "yes" if has_repaired(result.cluster) else "no"
    return row


def format_ratio(ratio: float | None) -> str:
    """A cell with a speed-up."""
    return NOT_APPLICABLE if ratio is None else f"{ratio:.2f}"


def format_mib(size_bytes: int | None) -> str:
    """A cell with a size."""
    return UNKNOWN if size_bytes is None else f"{size_bytes / MIB:.2f}"


def as_json(result: Result, results: list[Result]) -> dict[str, object]:
    """A result with its speed-ups."""
    return {
        **asdict(result),
        "speed_up_against_three_nodes": speed_up(result, results, BASE_NODES),
        "speed_up_against_zot": speed_up(result, results, None),
    }


def missed_goals(results: list[Result]) -> list[str]:
    """One line for each goal that a result has missed."""
    lines = []
    for result in results:
        messages = of_pulls(result) + of_speed(result, results) + of_zones(result) + of_health(result)
        lines += [f"{result.case}, {registry_name(result)}: {message}" for message in messages]
    return lines


def of_pulls(result: Result) -> list[str]:
    """Every client gets the right bytes. The table shows the failures of zot, which are no goal of ours."""
    if result.nodes is None:
        return []
    messages = [f"{count} failed at {error}" for error, count in result.rollout.errors.items()]
    if result.rollout.pulls_with_wrong_bytes:
        messages.append(f"pulls with wrong bytes: {result.rollout.pulls_with_wrong_bytes}")
    return messages


def of_speed(result: Result, results: list[Result]) -> list[str]:
    """More nodes are faster."""
    if result.case is not Case.LAYER or result.nodes not in SPEED_UP_MIN:
        return []
    base = next((other for other in results if other.case is Case.LAYER and other.nodes == BASE_NODES), None)
    if base is None:
        return []
    messages = []
    relief = base.rollout.copies_sent_max / result.rollout.copies_sent_max
    if relief < RELIEF_MIN[result.nodes]:
        messages.append(f"the busiest link has {relief:.2f} times fewer bytes; the goal is {RELIEF_MIN[result.nodes]}")
    measured = base.rollout.seconds / result.rollout.seconds
    if measured < SPEED_UP_MIN[result.nodes]:
        messages.append(f"{measured:.2f} times as fast as {BASE_NODES} nodes; the goal is {SPEED_UP_MIN[result.nodes]}")
    return messages


def of_zones(result: Result) -> list[str]:
    """Pulls stay in a zone that has a copy. After a holder is killed, its zone has none."""
    if result.cluster is None or result.nodes is None or result.case is Case.KILL:
        return []
    allowed_bytes = 0
    if result.case is Case.CACHE:
        # One holder asks the upstream, and those in the other zones get their copies from it.
        allowed_bytes = (len(ZONES) - 1) * result.rollout.copy_bytes

    messages = []
    pull_bytes = result.cluster.cross_zone_pull_bytes
    if pull_bytes is not None and pull_bytes > allowed_bytes:
        messages.append(f"{pull_bytes} bytes crossed zones for pulls; {allowed_bytes} are allowed")
    if result.case is Case.CACHE:
        # The blob is also stored, which may send it to a holder once more.
        return messages
    # The counters are read a little before and after the rollout.
    counted_seconds = result.rollout.seconds + 1
    background_bytes = BACKGROUND_BYTES_PER_SECOND * result.nodes * (result.nodes - 1) * counted_seconds
    packet_bytes_max = round(background_bytes)
    packet_bytes = result.cluster.cross_zone_packet_bytes
    if packet_bytes is not None and packet_bytes > packet_bytes_max:
        messages.append(f"{packet_bytes} bytes of packets crossed zones; {packet_bytes_max} are allowed")
    return messages


def of_health(result: Result) -> list[str]:
    """A rollout does not disturb the cluster."""
    cluster = result.cluster
    if cluster is None:
        return []
    messages = []
    if result.rollout.peak_memory_bytes > MEMORY_BYTES_MAX:
        messages.append(f"a node used {format_mib(result.rollout.peak_memory_bytes)} MiB of memory")
    if cluster.term_changed and not cluster.leader_killed:
        messages.append("the Raft term changed")
    if cluster.away_reports:
        messages.append(f"reports of a running node as unreachable: {cluster.away_reports}")
    if cluster.failed_statuses:
        messages.append(f"{cluster.failed_statuses} of {cluster.statuses} requests for the status failed")
    if result.case is Case.CACHE:
        # The blob is stored once two holders have it, so the third lacks it for a moment.
        return messages
    if cluster.missing_blobs_max:
        messages.append(f"missing blobs: up to {cluster.missing_blobs_max}")
    if cluster.cross_zone_repair_bytes:
        messages.append(f"repair fetched {cluster.cross_zone_repair_bytes} bytes from other zones")
    return messages


def has_repaired(cluster: Observations) -> bool:
    """Whether a node missed a blob, or repair fetched one."""
    return cluster.missing_blobs_max > 0 or bool(cluster.cross_zone_repair_bytes)
