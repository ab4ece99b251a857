"""A minimal registry that the pull-through cache can use as its upstream: `upstream.py ADDRESS PORT DIRECTORY`.

It responds to a request with the file that has the same path below the directory.
"""

import hashlib
import re
import sys
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

from content import MANIFEST_TYPE, TAG, Image


def publish(directory: Path, image: Image) -> None:
    """Makes an image available from the upstream that serves `directory`."""
    manifests = directory / "v2" / image.repository / "manifests"
    manifests.mkdir(parents=True)
    for reference in (TAG, image.manifest.digest):
        (manifests / reference).write_bytes(image.manifest.data)
    blobs = manifests.with_name("blobs")
    blobs.mkdir()
    for blob in image.blobs:
        (blobs / blob.digest).write_bytes(blob.data)


class Handler(BaseHTTPRequestHandler):
    """Serves manifests, blobs and ranges of blobs."""

    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True
    directory: Path

    def do_GET(self) -> None:
        """Sends the head and the body."""
        self.wfile.write(self._send_head())

    def do_HEAD(self) -> None:
        """Sends only the head."""
        self._send_head()

    def _send_head(self) -> bytes:
        """Returns the body that belongs to the head."""
        path = self.path.partition("?")[0]
        file = self.directory / path.lstrip("/")
        if ".." in path or not file.is_file():
            self.send_response(200 if path == "/v2/" else 404)
            self.send_header("Content-Length", "0")
            self.end_headers()
            return b""

        body = file.read_bytes()
        if file.parent.name == "manifests":
            media_type = MANIFEST_TYPE
            digest = "sha256:" + hashlib.sha256(body).hexdigest()
        else:
            media_type = "application/octet-stream"
            digest = file.name

        wanted = re.fullmatch(r"bytes=(\d+)-(\d*)", self.headers.get("Range", ""))
        if wanted:
            first = int(wanted[1])
            last = min(int(wanted[2] or len(body)), len(body) - 1)
            self.send_response(206)
            self.send_header("Content-Range", f"bytes {first}-{last}/{len(body)}")
            body = body[first : last + 1]
        else:
            self.send_response(200)
        self.send_header("Content-Type", media_type)
        self.send_header("Content-Length", str(len(body)))
        self.send_header("Docker-Content-Digest", digest)
        self.end_headers()
        return body


class Upstream(ThreadingHTTPServer):
    """Accepts the connections of all nodes at once."""

    request_queue_size = 128


if __name__ == "__main__":
    address, port, directory = sys.argv[1:]
    Handler.directory = Path(directory)
    Upstream((address, int(port)), Handler).serve_forever()
