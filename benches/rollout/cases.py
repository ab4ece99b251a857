"""The cases, and the measurement of one rollout."""

import asyncio
import os
import time
from collections import Counter
from dataclasses import dataclass
from enum import StrEnum
from pathlib import Path

from clients import Client, Step, WrongBytesError, image_steps, layer_steps, range_steps
from cluster import CACHED, REPLICAS, Cluster
from content import Image, ordinary_layer_sizes, random_image
from servers import Server, retry
from upstream import publish
from watch import Observations, Watch

# The share of all bytes that the clients have received when a holder is killed.
KILL_AT = 1 / 3
KILL_LOOK_EVERY_SECONDS = 0.02

# A pull fails after this time, plus three times as long as one link needs for the whole rollout.
TIMEOUT_SECONDS_MIN = 60


class Case(StrEnum):
    """The cases, in the order in which they run. `KILL` is last, because it damages the cluster."""

    LAYER = "layer"
    IMAGE = "image"
    RANGES = "ranges"
    CACHE = "cache"
    KILL = "kill"

    def applies_to(self, nodes: int | None) -> bool:
        """Whether the case runs on a cluster of this size, or on zot if that is `None`."""
        if nodes is None:
            return self not in (Case.CACHE, Case.KILL)
        return self is not Case.KILL or nodes > REPLICAS


@dataclass(frozen=True)
class Workload:
    """What all rollouts of a run have in common."""

    clients: int
    layer_bytes: int
    image_bytes: int
    link_bytes_per_second: float


@dataclass(frozen=True)
class Rollout:
    """What the clients and the kernel saw of one rollout."""

    seconds: float
    # The size of what each client pulls.
    copy_bytes: int
    # The most bytes that one server sent, divided by `copy_bytes`.
    copies_sent_max: float
    # This does not include the clients of a killed node.
    failed_pulls: int
    failed_pulls_at_killed_node: int
    pulls_with_wrong_bytes: int
    # How many of the failed pulls had each message.
    errors: dict[str, int]
    peak_memory_bytes: int
    # The share of all processors that was in use, by any program.
    cpu_busy: float


@dataclass(frozen=True)
class Result:
    """One case on one registry. For zot, `nodes` and `cluster` are `None`."""

    case: Case
    nodes: int | None
    rollout: Rollout
    cluster: Observations | None


def measure_zot(case: Case, workload: Workload, zot: Server) -> Result:
    """Pushes a new image to zot, and rolls it out."""
    image = new_image(case, workload)
    retry("the push fails", lambda: zot.push(image))
    rollout = asyncio.run(roll_out(steps_of(case, image), workload, [zot]))
    return Result(case, nodes=None, rollout=rollout, cluster=None)


def measure_cluster(case: Case, workload: Workload, cluster: Cluster, upstream_directory: Path) -> Result:
    """Pushes a new image to the cluster, or publishes it at the upstream, and rolls it out."""
    image = new_image(case, workload)
    if case is Case.CACHE:
        publish(upstream_directory, image)
        cluster.wait_until_settled()
    else:
        retry("the push fails", lambda: cluster.nodes[0].push(image))
        cluster.wait_for_copies(image.largest_layer)
    cluster.wait_for_idle_links()
    victim = choose_victim(cluster, image) if case is Case.KILL else None
    watch = Watch(cluster, victim)
    rollout = asyncio.run(roll_out(steps_of(case, image), workload, cluster.nodes, watch, victim))
    return Result(case, len(cluster.nodes), rollout, watch.finish())


def new_image(case: Case, workload: Workload) -> Image:
    """A random image for a case."""
    if case is Case.IMAGE:
        return random_image("pushed", ordinary_layer_sizes(workload.image_bytes))
    return random_image(CACHED if case is Case.CACHE else "pushed", [workload.layer_bytes])


def steps_of(case: Case, image: Image) -> list[Step]:
    """What each client does in a case."""
    match case:
        case Case.LAYER | Case.KILL:
            return layer_steps(image)
        case Case.IMAGE | Case.CACHE:
            return image_steps(image)
        case Case.RANGES:
            return range_steps(image)


def choose_victim(cluster: Cluster, image: Image) -> Server:
    """The holder with the most other nodes in its zone, because these read from it. The leader is the last choice."""
    leader = cluster.status(cluster.nodes[0]).leader
    zone_sizes = Counter(node.machine.subnet for node in cluster.nodes)
    holders = cluster.holders(image.largest_layer)
    return max(holders, key=lambda holder: (zone_sizes[holder.machine.subnet], holder.name != leader))


async def roll_out(
    steps: list[Step],
    workload: Workload,
    servers: list[Server],
    watch: Watch | None = None,
    victim: Server | None = None,
) -> Rollout:
    """Starts all clients at once, spread evenly over the servers, and waits for the last one."""
    clients = [Client(servers[index % len(servers)]) for index in range(workload.clients)]
    copy_bytes = sum(len(request.part or request.content) for step in steps for request in step.requests)
    total_bytes = copy_bytes * len(clients)
    timeout_seconds = TIMEOUT_SECONDS_MIN + 3 * total_bytes / workload.link_bytes_per_second
    for server in servers:
        server.reset_peak_memory()
    sent_before = {server.name: server.machine.sent_bytes() for server in servers}
    idle_before = idle_seconds()

    async with asyncio.TaskGroup() as group:
        background = []
        if watch is not None:
            background.append(group.create_task(watch.poll()))
        if victim is not None:
            background.append(group.create_task(kill_after(victim, clients, total_bytes * KILL_AT)))
        start = time.monotonic()
        await asyncio.gather(*(client.pull(steps, timeout_seconds) for client in clients))
        seconds = time.monotonic() - start
        idle = idle_seconds() - idle_before
        for task in background:
            task.cancel()
    if victim is not None and victim.is_running:
        raise RuntimeError("the rollout ended before a holder could be killed")

    sent_max = max(server.machine.sent_bytes() - sent_before[server.name] for server in servers)
    failed = [client for client in clients if client.error is not None]
    unexpected = [client for client in failed if client.server is not victim]
    return Rollout(
        seconds=seconds,
        copy_bytes=copy_bytes,
        copies_sent_max=sent_max / copy_bytes,
        failed_pulls=len(unexpected),
        failed_pulls_at_killed_node=len(failed) - len(unexpected),
        pulls_with_wrong_bytes=sum(isinstance(client.error, WrongBytesError) for client in failed),
        errors=dict(Counter(f"{client.server.name}: {client.error!r}" for client in unexpected)),
        peak_memory_bytes=max(server.peak_memory_bytes() for server in servers if server is not victim),
        cpu_busy=max(0, 1 - idle / (seconds * (os.cpu_count() or 1))),
    )


async def kill_after(victim: Server, clients: list[Client], received_bytes: float) -> None:
    """Kills a node once all clients together have received so many bytes, unless the task is cancelled before."""
    while victim.is_running:
        await asyncio.sleep(KILL_LOOK_EVERY_SECONDS)
        if sum(client.received_bytes for client in clients) >= received_bytes:
            victim.kill()


def idle_seconds() -> float:
    """How long all processors together have had nothing to run."""
    _label, _user, _nice, _system, idle, waiting_for_io, *_ = Path("/proc/stat").read_text().split()
    return (int(idle) + int(waiting_for_io)) / os.sysconf("SC_CLK_TCK")
