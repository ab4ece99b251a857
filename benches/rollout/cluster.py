"""A Flotilla cluster: how it starts, when it has settled, and what it reports."""

import json
import re
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path

from content import Blob
from network import Machine, Network, run
from servers import PORT, NotReadyError, Server, retry, start_server

PEER_PORT = 7000

# The zones by their subnets.
ZONES = {1: "a", 2: "b", 3: "c"}

# The first nodes form the cluster, and the others join it.
FOUNDERS = 3

# The default of `--replicas`.
REPLICAS = 3

# The default of `--raft-max-voters`.
VOTERS_MAX = 5

# The repositories below this path are cached.
CACHED = "cached"

STATUS_TIMEOUT_SECONDS = 5

# A link is idle if it sends less than this, which suffices for Raft and pings, but not for a blob.
IDLE_BYTES_MAX = 256 << 10
IDLE_SECONDS = 1


@dataclass(frozen=True)
class Status:
    """The cluster as one node sees it."""

    leader: str | None
    unreachable: list[str]
    missing_blobs: int
    # Why the cluster is not at rest; empty if it is.
    unsettled_because: list[str]


@dataclass(frozen=True)
class Cluster:
    """Running nodes. The data of each is in the subdirectory with its name."""

    nodes: list[Server]
    directory: Path
    has_zones: bool
    counts_packets: bool

    def status(self, asked: Server) -> Status:
        """Asks a node for the status."""
        response = asked.request("GET", "/api/v1/cluster", timeout_seconds=STATUS_TIMEOUT_SECONDS)
        status = json.loads(response.body)
        unreachable = []
        missing_blobs = 0
        reasons = []
        if status["verdict"] != "healthy":
            reasons.append(f"it is {status['verdict']}: {[problem['message'] for problem in status['problems']]}")
        if len(status["nodes"]) != len(self.nodes):
            reasons.append(f"it has {len(status['nodes'])} members")
        voters = sum(node["role"] != "learner" for node in status["nodes"])
        if voters < expected_voters(len(self.nodes)):
            reasons.append(f"it has only {voters} voters")
        for node in status["nodes"]:
            name = node["name"]
            blobs = node["blobs"]
            if not node["reachable"]:
                unreachable.append(name)
            if blobs:
                missing_blobs += blobs["missing"]
            if not blobs or not blobs["compared"] or blobs["missing"] or blobs["surplus"]:
                reasons.append(f"the blobs of {name} are not in place: {blobs}")
            if self.has_zones and not node.get("zone"):
                reasons.append(f"{name} has no zone")
        leader = status["leader"]["name"] if status["leader"] else None
        return Status(leader, unreachable, missing_blobs, reasons)

    def wait_until_settled(self) -> None:
        """Waits until the cluster is healthy, has all its voters, and each node has exactly the blobs that belong on it."""

        def require_settled() -> None:
            reasons = self.status(self.nodes[0]).unsettled_because
            if reasons:
                raise NotReadyError("; ".join(reasons))

        retry("the cluster does not settle", require_settled)

    def holders(self, blob: Blob) -> list[Server]:
        """The nodes that have the file of a blob. Passing copies are stored elsewhere."""
        hexadecimal = blob.digest.removeprefix("sha256:")
        file = Path("blobs", "sha256", hexadecimal[:2], hexadecimal)
        return [node for node in self.nodes if (self.directory / node.name / file).exists()]

    def wait_for_copies(self, blob: Blob) -> None:
        """Waits until a push is complete: the holders have their copies, and the node that received it has no other."""

        def require_copies() -> None:
            copies = len(self.holders(blob))
            if copies != REPLICAS:
                raise NotReadyError(f"{blob.digest} has {copies} copies")

        retry("the push does not complete", require_copies)
        self.wait_until_settled()

    def wait_for_idle_links(self) -> None:
        """Waits until no node sends blobs. A copy over these links may start a race (ADR 0036), which outlasts it."""

        def require_idle() -> None:
            before = [node.machine.sent_bytes() for node in self.nodes]
            time.sleep(IDLE_SECONDS)
            for node, sent_before in zip(self.nodes, before, strict=True):
                if node.machine.sent_bytes() - sent_before > IDLE_BYTES_MAX:
                    raise NotReadyError(f"{node.name} still sends")

        retry("the links do not become idle", require_idle)

    def cache(self, upstream: Server) -> None:
        """Caches the upstream's repositories below `CACHED`, under the same names."""
        entry = {
            "images": f"upstream.example/{CACHED}/**",
            "repositories": f"{CACHED}/**",
            "url": f"http://{upstream.machine.address}:{PORT}",
        }
        settings = json.dumps({"kind": "settings", "upstreams": [entry]}).encode()
        retry("the settings are refused", lambda: self.nodes[0].request("PUT", "/api/v1/documents", settings))


@dataclass(frozen=True)
class ClusterOptions:
    """What all clusters of a run have in common."""

    program: str
    has_zones: bool
    serve_options: list[str]


@contextmanager
def start_cluster(size: int, options: ClusterOptions, network: Network, directory: Path) -> Iterator[Cluster]:
    """Runs `size` nodes, which are assigned to the zones in turn."""
    directory.mkdir()
    secret = directory / "secret"
    secret.touch(mode=0o600)
    secret.write_text(run(options.program, "secret", "new"))
    counts_packets = options.has_zones and network.has_iptables
    with ExitStack() as stack:
        machines = []
        for index in range(size):
            machine = stack.enter_context(network.machine(subnet=1 + index % len(ZONES), host=1 + index))
            if counts_packets:
                machine.count_bytes_to(set(ZONES) - {machine.subnet})
            machines.append(machine)

        nodes = []
        for machine in machines:
            name = f"n{machine.host}"
            command = [options.program, "serve", "--name", name]
            command += ["--data-dir", str(directory / name), "--secret-file", str(secret)]
            command += ["--listen", f"{machine.address}:{PORT}", "--auth", "off", "--tls-enabled", "false"]
            command += ["--peer-listen", peer_address(machine), "--peer-advertise", peer_address(machine)]
            command += ["--peers", ",".join(peer_address(founder) for founder in machines[:FOUNDERS])]
            if options.has_zones:
                command += ["--zone", ZONES[machine.subnet]]
            command += options.serve_options
            nodes.append(stack.enter_context(start_server(name, machine, directory, command)))

        retry("the nodes do not start", lambda: [node.request("GET", "/readyz") for node in nodes])
        cluster = Cluster(nodes, directory, options.has_zones, counts_packets)
        cluster.wait_until_settled()
        yield cluster


def expected_voters(size: int) -> int:
    """How many nodes vote once all have joined. The number is always odd."""
    odd_size = size if size % 2 == 1 else size - 1
    return min(odd_size, VOTERS_MAX)


def peer_address(machine: Machine) -> str:
    """Where other nodes reach the node on this machine."""
    return f"{machine.address}:{PEER_PORT}"


def read_metrics(node: Server) -> dict[str, float]:
    """The value of each series, by its name and labels."""
    values = {}
    for line in node.request("GET", "/metrics").body.decode().splitlines():
        if line and not line.startswith("#"):
            series, _, value = line.rpartition(" ")
            values[series] = float(value)
    return values


def logged_as_away(node: Server, log_offset: int) -> list[str]:
    """The nodes for which this one has logged the problem `node_away`, from an offset in its log."""
    text = node.log.read_bytes()[log_offset:].decode(errors="replace")
    return re.findall(r'problem="node_away" subject="([^"]+)"', text)
