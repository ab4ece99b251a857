"""Server processes, and the requests that prepare and observe a measurement."""

import http.client
import json
import os
import re
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass
from pathlib import Path
from urllib.parse import urlsplit

from content import MANIFEST_TYPE, TAG, Image
from network import Machine, Network

PORT = 5000

# Zones use the subnets 1 to 3.
ZOT_SUBNET = 4
UPSTREAM_SUBNET = 5

WAIT_SECONDS_MAX = 120
WAIT_PAUSE_SECONDS = 0.25


class NotReadyError(Exception):
    """A request has failed, or a server is not in the expected state. That may change."""


@dataclass(frozen=True)
class Response:
    """A successful response."""

    location: str
    body: bytes


@dataclass(frozen=True)
class Server:
    """A process that serves the registry API on a machine of its own."""

    name: str
    machine: Machine
    process: subprocess.Popen[bytes]
    log: Path

    @property
    def is_running(self) -> bool:
        """Whether the process still exists."""
        return self.process.poll() is None

    def kill(self) -> None:
        """Ends the process with SIGKILL."""
        self.process.kill()
        self.process.wait()

    def request(
        self,
        method: str,
        path: str,
        body: bytes | None = None,
        content_type: str | None = None,
        timeout_seconds: float = WAIT_SECONDS_MAX,
    ) -> Response:
        """Sends a request that must succeed."""
        headers = {"Content-Type": content_type} if content_type else {}
        try:
            with closing(http.client.HTTPConnection(self.machine.address, PORT, timeout_seconds)) as connection:
                connection.request(method, path, body, headers)
                response = connection.getresponse()
                received = response.read()
        except (OSError, http.client.HTTPException) as error:
            if not self.is_running:
                raise RuntimeError(f"{self.name} has stopped:\n{self.log.read_text()[-1000:]}") from error
            raise NotReadyError(f"{self.name}: {method} {path}: {error!r}") from error
        if response.status >= 300:
            raise NotReadyError(f"{self.name}: {method} {path}: status {response.status}: {received[:300]!r}")
        return Response(response.getheader("Location", ""), received)

    def push(self, image: Image) -> None:
        """Pushes an image, as containerd does."""
        for blob in image.blobs:
            session = urlsplit(self.request("POST", f"/v2/{image.repository}/blobs/uploads/").location)
            query = f"{session.query}&digest={blob.digest}".removeprefix("&")
            self.request("PUT", f"{session.path}?{query}", blob.data, "application/octet-stream")
        self.request("PUT", f"/v2/{image.repository}/manifests/{TAG}", image.manifest.data, MANIFEST_TYPE)

    def reset_peak_memory(self) -> None:
        """Lets `peak_memory_bytes` start again from the present value."""
        Path(f"/proc/{self.process.pid}/clear_refs").write_text("5")

    def peak_memory_bytes(self) -> int:
        """The highest resident memory of the process."""
        status = Path(f"/proc/{self.process.pid}/status").read_text()
        peak = re.search(r"^VmHWM:\s+(\d+) kB", status, re.MULTILINE)
        if peak is None:
            raise RuntimeError(f"{self.name} has stopped")
        return int(peak[1]) << 10


@contextmanager
def start_server(name: str, machine: Machine, directory: Path, command: list[str]) -> Iterator[Server]:
    """Runs a server, with its log in `directory`, and kills it at the end."""
    log = directory / f"{name}.log"
    # Neither a proxy nor the FLOTILLA_* variables of the caller may reach the server.
    environment = {"PATH": os.environ["PATH"], "HOME": str(directory), "NO_COLOR": "1"}
    with log.open("wb") as output:
        process = subprocess.Popen(machine.command(*command), stdout=output, stderr=output, env=environment)
    server = Server(name, machine, process, log)
    try:
        yield server
    finally:
        server.kill()


@contextmanager
def start_zot(program: str, network: Network, directory: Path) -> Iterator[Server]:
    """Runs one zot, configured as in `benches/side-by-side`."""
    with network.machine(ZOT_SUBNET, 1) as machine:
        config = {
            "storage": {"rootDirectory": str(directory / "zot"), "gc": False, "dedupe": False, "commit": True},
            "http": {"address": machine.address, "port": str(PORT)},
            "log": {"level": "error"},
        }
        config_file = directory / "zot.json"
        config_file.write_text(json.dumps(config))
        with start_server("zot", machine, directory, [program, "serve", str(config_file)]) as server:
            retry("zot does not start", lambda: server.request("GET", "/v2/"))
            yield server


@contextmanager
def start_upstream(network: Network, directory: Path) -> Iterator[Server]:
    """Runs the upstream, which serves the images that are published in `directory`."""
    script = Path(__file__).with_name("upstream.py")
    with network.machine(UPSTREAM_SUBNET, 1) as machine:
        command = [sys.executable, str(script), machine.address, str(PORT), str(directory)]
        with start_server("upstream", machine, directory, command) as server:
            retry("the upstream does not start", lambda: server.request("GET", "/v2/"))
            yield server


def retry(failure: str, attempt: Callable[[], object]) -> None:
    """Repeats an attempt until it raises no `NotReadyError`, or gives up with the message `failure`."""
    deadline = time.monotonic() + WAIT_SECONDS_MAX
    last_error = None
    while time.monotonic() < deadline:
        try:
            attempt()
        except NotReadyError as error:
            last_error = error
            time.sleep(WAIT_PAUSE_SECONDS)
        else:
            return
    raise RuntimeError(f"{failure}: {last_error}")
