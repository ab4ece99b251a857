"""The network: one namespace for each server, with a limited outgoing link, and a bridge between them.

This program and its clients use the bridge's own address, so nothing limits what they receive.
"""

import subprocess
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

# The address of the bridge, and so of all clients.
CLIENTS_ADDRESS = "10.0.0.1"

# A link has this many queues for clients, and as many for other servers. The remote port chooses among them.
QUEUES = 128

# The queues take turns, and each sends this much in its turn. It is the largest packet that TCP passes to a device.
TURN_BYTES = 64 << 10

# A queue that sends less than this share of the link's rate does not wait for its turn, as with fq_codel.
SPARSE_SHARE = 0.002

# How much a link may send at once after a pause. It exceeds the largest packet.
BURST_BYTES_MIN = 96 << 10
BURST_SECONDS = 0.004

# The least, the initial and the largest send buffer of a connection, in bytes. By default, a buffer can hold a whole
# layer of this benchmark, and the kernel would go on sending it after its server was killed.
SEND_BUFFERS = "4096 16384 262144"


@dataclass(frozen=True)
class Machine:
    """A network namespace with the address 10.0.SUBNET.HOST. Each zone has a subnet of its own."""

    subnet: int
    host: int

    @property
    def name(self) -> str:
        """The name of the namespace, and of its port on the bridge."""
        return f"m{self.subnet}-{self.host}"

    @property
    def address(self) -> str:
        """Its IP address."""
        return f"10.0.{self.subnet}.{self.host}"

    def command(self, *arguments: str) -> list[str]:
        """The command line that runs a program on this machine. The program keeps the process id."""
        return ["nsenter", f"--net=/run/netns/{self.name}", *arguments]

    def sent_bytes(self) -> int:
        """All bytes that have left this machine, which are those that its port on the bridge has received."""
        for line in Path("/proc/net/dev").read_text().splitlines():
            device, _, counters = line.partition(":")
            if device.strip() == self.name:
                return int(counters.split()[0])
        raise RuntimeError(f"the bridge has no port {self.name}")

    def count_bytes_to(self, subnets: set[int]) -> None:
        """Starts to count the bytes that this machine sends to these subnets. A rule without a target only counts."""
        for subnet in subnets:
            run(*self.command("iptables", "--append", "OUTPUT", "--destination", f"10.0.{subnet}.0/24"))

    def counted_bytes(self) -> int:
        """The bytes that were sent to the subnets of `count_bytes_to`."""
        listing = run(*self.command("iptables", "--list", "OUTPUT", "--numeric", "--verbose", "--exact"))
        rules = listing.splitlines()[2:]
        return sum(int(rule.split()[1]) for rule in rules)


class Network:
    """The bridge. Create it only once, and only in a private network and mount namespace."""

    def __init__(self, rate_mbit: float) -> None:
        self.rate_mbit = rate_mbit
        Path("/run/netns").mkdir(exist_ok=True)
        run("mount", "-t", "tmpfs", "none", "/run/netns")
        # Without a fixed hardware address, a bridge takes that of one of its ports, and these come and go.
        run("ip", "link", "add", "switch", "address", "02:00:00:00:00:01", "up", "type", "bridge")
        run("ip", "address", "add", f"{CLIENTS_ADDRESS}/16", "dev", "switch")
        self.has_iptables = succeeds("iptables", "--list", "OUTPUT", "--numeric")

    @property
    def bytes_per_second(self) -> float:
        """The rate of each link."""
        return self.rate_mbit * 1e6 / 8

    def describe(self) -> str:
        """The properties of the links that affect the results."""
        congestion_control = Path("/proc/sys/net/ipv4/tcp_congestion_control").read_text().strip()
        return f"{self.rate_mbit:g} Mbit/s, fair queueing, TCP with {congestion_control}"

    @contextmanager
    def machine(self, subnet: int, host: int) -> Iterator[Machine]:
        """Creates a machine, and deletes it at the end."""
        machine = Machine(subnet, host)
        name = machine.name
        # A later machine with the same IP address gets the same hardware address, so that no ARP entry becomes wrong.
        hardware_address = f"02:00:00:00:{subnet:02x}:{host:02x}"
        run("ip", "netns", "add", name)
        run("ip", "link", "add", name, "up", "master", "switch", "type", "veth", "peer", "eth0", "netns", name)
        run("ip", "-n", name, "address", "add", f"{machine.address}/16", "dev", "eth0")
        run("ip", "-n", name, "link", "set", "eth0", "address", hardware_address, "up")
        run("ip", "-n", name, "link", "set", "lo", "up")
        self._limit(machine)
        try:
            yield machine
        finally:
            run("ip", "link", "delete", name)
            run("ip", "netns", "delete", name)

    def _limit(self, machine: Machine) -> None:
        """Limits the outgoing link, and shares it fairly. Not every kernel has fq_codel, so this uses HTB classes."""
        burst_bytes = max(BURST_BYTES_MIN, round(self.bytes_per_second * BURST_SECONDS))
        burst = f"burst {burst_bytes} cburst {burst_bytes}"
        rate = f"{self.rate_mbit}mbit"
        shares = f"rate {self.rate_mbit * SPARSE_SHARE:f}mbit ceil {rate} cburst {burst_bytes} quantum {TURN_BYTES}"
        commands = [
            "qdisc add dev eth0 root handle 1: htb",
            f"class add dev eth0 parent 1: classid 1:1 htb rate {rate} {burst} quantum {TURN_BYTES}",
        ]
        for priority, destination in enumerate([CLIENTS_ADDRESS, "0.0.0.0/0"], start=1):
            for index in range(QUEUES):
                queue = f"1:{priority * QUEUES + index:x}"
                # Linux prefers even ports for outgoing connections, so the lowest bit is left out.
                match = f"match ip dst {destination} match ip dport {index << 1} {(QUEUES - 1) << 1:#x}"
                commands.append(f"class add dev eth0 parent 1:1 classid {queue} htb {shares}")
                commands.append(f"filter add dev eth0 parent 1: protocol ip prio {priority} u32 {match} flowid {queue}")
        run("tc", "-n", machine.name, "-batch", "-", lines=commands)
        run(*machine.command("sh", "-c", f"echo {SEND_BUFFERS} >/proc/sys/net/ipv4/tcp_wmem"))


def run(*command: str, lines: Iterable[str] = ()) -> str:
    """Runs a command that must succeed, with `lines` as its input, and returns its output."""
    text = "".join(f"{line}\n" for line in lines)
    result = subprocess.run(command, input=text, capture_output=True, text=True, timeout=60, check=False)
    if result.returncode != 0:
        raise RuntimeError(f"`{' '.join(command)}` failed: {result.stderr.strip()}")
    return result.stdout


def succeeds(*command: str) -> bool:
    """Whether a command exists and succeeds."""
    try:
        run(*command)
    except (FileNotFoundError, RuntimeError):
        return False
    return True
