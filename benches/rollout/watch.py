"""Observes a cluster during a rollout: what crosses zones, and whether the full links disturb the nodes."""

import asyncio
import itertools
from dataclasses import dataclass

from cluster import Cluster, logged_as_away, read_metrics
from servers import NotReadyError, Server

TERM = "flotilla_raft_term"
PULL_BYTES = 'flotilla_cross_zone_bytes_total{reason="pull"}'
REPAIR_BYTES = 'flotilla_cross_zone_bytes_total{reason="repair"}'

# A node asks all others for its status, so more requests would be a load of their own.
STATUS_EVERY_SECONDS = 1


@dataclass(frozen=True)
class Observations:
    """What happened in a cluster during a rollout. `None` means unknown."""

    # The bytes that crossed zones for pulls, according to the nodes.
    cross_zone_pull_bytes: int | None
    # All bytes between nodes in different zones, according to the kernel. That includes Raft and pings.
    cross_zone_packet_bytes: int | None
    cross_zone_repair_bytes: int | None
    missing_blobs_max: int
    term_changed: bool
    leader_killed: bool
    # How often a status or a log named a running node as unreachable.
    away_reports: int
    statuses: int
    failed_statuses: int


class Watch:
    """Create it right before a rollout, run `poll` during it, and call `finish` right after it."""

    def __init__(self, cluster: Cluster, victim: Server | None) -> None:
        self._cluster = cluster
        self._survivors = [node for node in cluster.nodes if node is not victim]
        self._leader_killed = victim is not None and cluster.status(victim).leader == victim.name
        self._unreachable: list[str] = []
        self._missing_blobs_max = 0
        self._statuses = 0
        self._failed_statuses = 0
        self._log_offsets = {node.name: node.log.stat().st_size for node in self._survivors}
        self._metrics_before = [read_metrics(node) for node in self._survivors]
        self._packet_bytes_before = self._packet_bytes()

    async def poll(self) -> None:
        """Asks the nodes in turn for their status, until the task is cancelled.

        The logs are not enough, because they only have problems that last for several seconds.
        """
        for node in itertools.cycle(self._survivors):
            await asyncio.sleep(STATUS_EVERY_SECONDS)
            await asyncio.to_thread(self._record_status, node)

    def finish(self) -> Observations:
        """Compares the counters with those from before the rollout."""
        packet_bytes = self._packet_bytes() - self._packet_bytes_before
        self._record_status(self._survivors[-1])
        metrics = [read_metrics(node) for node in self._survivors]
        away = list(self._unreachable)
        for node in self._survivors:
            away += logged_as_away(node, self._log_offsets[node.name])
        running = {node.name for node in self._survivors}
        return Observations(
            cross_zone_pull_bytes=self._cross_zone_increase(PULL_BYTES, metrics),
            cross_zone_packet_bytes=packet_bytes if self._cluster.counts_packets else None,
            cross_zone_repair_bytes=self._cross_zone_increase(REPAIR_BYTES, metrics),
            missing_blobs_max=self._missing_blobs_max,
            term_changed=highest_term(metrics) != highest_term(self._metrics_before),
            leader_killed=self._leader_killed,
            away_reports=sum(name in running for name in away),
            statuses=self._statuses,
            failed_statuses=self._failed_statuses,
        )

    def _record_status(self, node: Server) -> None:
        self._statuses += 1
        try:
            status = self._cluster.status(node)
        except NotReadyError:
            self._failed_statuses += 1
            return
        self._unreachable += status.unreachable
        self._missing_blobs_max = max(self._missing_blobs_max, status.missing_blobs)

    def _packet_bytes(self) -> int:
        if not self._cluster.counts_packets:
            return 0
        return sum(node.machine.counted_bytes() for node in self._cluster.nodes)

    def _cross_zone_increase(self, series: str, metrics: list[dict[str, float]]) -> int | None:
        """`None` without zones, and with a release that does not have the metric."""
        if not self._cluster.has_zones or any(series not in values for values in metrics):
            return None
        before = sum(values[series] for values in self._metrics_before)
        after = sum(values[series] for values in metrics)
        return round(after - before)


def highest_term(metrics: list[dict[str, float]]) -> float:
    """The highest Raft term in the metrics of some nodes."""
    return max(values[TERM] for values in metrics)
