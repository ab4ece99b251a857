"""The clients of a rollout. They compare each byte with the known content, which costs far less than hashing it."""

import asyncio
import socket
from collections import deque
from dataclasses import dataclass

from content import MANIFEST_TYPE, TAG, Blob, Image
from servers import PORT, Server

# containerd's default of `max_concurrent_downloads`.
PARALLEL_LAYERS = 3

PARALLEL_RANGES = 4

HEAD_BYTES_MAX = 16 << 10
BUFFER_BYTES = 128 << 10

# A client only wakes up for this many bytes. Waking up for each packet would take the processors from the servers.
WAKE_UP_BYTES = 64 << 10


class PullError(Exception):
    """A server has not sent what the client asked for."""


class WrongBytesError(PullError):
    """A server has sent bytes that are not those of the image."""


@dataclass(frozen=True)
class Request:
    """A request for a blob or a manifest, or for the bytes `part` of it."""

    path: str
    content: bytes
    part: range | None = None


@dataclass(frozen=True)
class Step:
    """Requests that a client sends over some connections at once. The next step begins when all are complete."""

    requests: list[Request]
    connections: int


def layer_steps(image: Image) -> list[Step]:
    """Pulls the largest layer with one request."""
    return [Step([blob_request(image, image.largest_layer)], connections=1)]


def range_steps(image: Image) -> list[Step]:
    """Pulls the largest layer in ranges of equal size, all at once."""
    layer = image.largest_layer
    size = len(layer.data)
    requests = []
    for index in range(PARALLEL_RANGES):
        part = range(size * index // PARALLEL_RANGES, size * (index + 1) // PARALLEL_RANGES)
        requests.append(blob_request(image, layer, part))
    return [Step(requests, PARALLEL_RANGES)]


def image_steps(image: Image) -> list[Step]:
    """Pulls the manifest by its tag, and then the blobs, a few at a time."""
    manifest = Request(f"/v2/{image.repository}/manifests/{TAG}", image.manifest.data)
    blobs = [blob_request(image, blob) for blob in image.blobs]
    return [Step([manifest], connections=1), Step(blobs, PARALLEL_LAYERS)]


def blob_request(image: Image, blob: Blob, part: range | None = None) -> Request:
    """The request for a blob of an image."""
    return Request(f"/v2/{image.repository}/blobs/{blob.digest}", blob.data, part)


class Client:
    """A machine that pulls from one server. It never retries, so that no failure is hidden."""

    def __init__(self, server: Server) -> None:
        self.server = server
        self.received_bytes = 0
        self.error: Exception | None = None
        self._idle: list[socket.socket] = []

    async def pull(self, steps: list[Step], timeout_seconds: float) -> None:
        """Takes all steps. A failure ends the pull, and is stored in `error`."""
        try:
            async with asyncio.timeout(timeout_seconds):
                for step in steps:
                    waiting = deque(step.requests)
                    async with asyncio.TaskGroup() as group:
                        for _ in range(step.connections):
                            group.create_task(self._send_requests(waiting))
        except* (PullError, OSError) as errors:
            wrong_bytes = errors.subgroup(WrongBytesError)
            self.error = (wrong_bytes or errors).exceptions[0]
        finally:
            for connection in self._idle:
                connection.close()

    async def _send_requests(self, waiting: deque[Request]) -> None:
        """Takes requests from a queue that other tasks share, and sends them over one connection."""
        connection = self._idle.pop() if self._idle else await self._connect()
        try:
            while waiting:
                await self._get(connection, waiting.popleft())
        except BaseException:
            connection.close()
            raise
        self._idle.append(connection)

    async def _connect(self) -> socket.socket:
        connection = socket.socket()
        connection.setblocking(False)
        try:
            await asyncio.get_running_loop().sock_connect(connection, (self.server.machine.address, PORT))
        except BaseException:
            connection.close()
            raise
        return connection

    async def _get(self, connection: socket.socket, request: Request) -> None:
        loop = asyncio.get_running_loop()
        lines = [
            f"GET {request.path} HTTP/1.1",
            f"Host: {self.server.machine.address}:{PORT}",
            f"Accept: {MANIFEST_TYPE}, */*",
        ]
        if request.part is None:
            part = range(len(request.content))
            expected_status = "200"
        else:
            part = request.part
            expected_status = "206"
            lines.append(f"Range: bytes={part.start}-{part.stop - 1}")
        await loop.sock_sendall(connection, "\r\n".join([*lines, "", ""]).encode())

        head, body_start = await receive_head(connection)
        status_line, *headers = head.lower().split("\r\n")
        if status_line.split(" ")[1:2] != [expected_status]:
            raise PullError(f"{status_line}: {body_start[:200]!r}")
        if f"content-length: {len(part)}" not in headers:
            raise PullError(f"the response does not have the length {len(part)}: {headers}")

        position = self._verify(request, part.start, memoryview(body_start))
        buffer = memoryview(bytearray(min(BUFFER_BYTES, len(part))))
        while position < part.stop:
            connection.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, min(WAKE_UP_BYTES, part.stop - position))
            count = await loop.sock_recv_into(connection, buffer)
            if count == 0:
                raise PullError("the connection was closed during the body")
            position = self._verify(request, position, buffer[:count])

    def _verify(self, request: Request, position: int, piece: memoryview) -> int:
        """Compares a piece with the content at `position`, and returns the position after it."""
        if not request.content.startswith(piece, position):
            raise WrongBytesError(f"{request.path} has wrong bytes after offset {position}")
        self.received_bytes += len(piece)
        return position + len(piece)


async def receive_head(connection: socket.socket) -> tuple[str, bytes]:
    """Returns the head of a response, and the bytes of the body that arrived with it."""
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, 1)
    received = b""
    while len(received) < HEAD_BYTES_MAX:
        piece = await asyncio.get_running_loop().sock_recv(connection, HEAD_BYTES_MAX)
        if not piece:
            raise PullError("the connection was closed before the response")
        received += piece
        head, separator, body_start = received.partition(b"\r\n\r\n")
        if separator:
            return head.decode("latin-1"), body_start
    raise PullError("the head of the response is too long")
