"""Images with random content, which no server can have seen before."""

import hashlib
import json
import os
from dataclasses import dataclass

MANIFEST_TYPE = "application/vnd.oci.image.manifest.v1+json"
CONFIG_TYPE = "application/vnd.oci.image.config.v1+json"
LAYER_TYPE = "application/vnd.oci.image.layer.v1.tar"

TAG = "latest"

# The relative sizes of the layers of an ordinary image: a base, packages, an application, and some tiny steps.
ORDINARY_LAYERS = (29000, 300, 14000, 1, 47000, 2000, 4, 6000)

# Random layers of this many bytes never have the same digest.
LAYER_BYTES_MIN = 32


class Blob:
    """Some bytes and their digest."""

    def __init__(self, data: bytes) -> None:
        self.data = data
        self.digest = "sha256:" + hashlib.sha256(data).hexdigest()

    def descriptor(self, media_type: str) -> dict[str, object]:
        """The entry for this blob in a manifest."""
        return {"mediaType": media_type, "digest": self.digest, "size": len(self.data)}


@dataclass(frozen=True)
class Image:
    """An image with the tag `TAG`."""

    repository: str
    manifest: Blob
    config: Blob
    layers: list[Blob]

    @property
    def blobs(self) -> list[Blob]:
        """The config and the layers, in the order in which clients pull them."""
        return [self.config, *self.layers]

    @property
    def size_bytes(self) -> int:
        """The size of one copy of the image."""
        return len(self.manifest.data) + sum(len(blob.data) for blob in self.blobs)

    @property
    def largest_layer(self) -> Blob:
        """The layer that takes the longest."""
        return max(self.layers, key=lambda layer: len(layer.data))


def random_image(parent: str, layer_sizes: list[int]) -> Image:
    """A new image, in a new repository below `parent`."""
    layers = [Blob(os.urandom(size)) for size in layer_sizes]
    rootfs = {"type": "layers", "diff_ids": [layer.digest for layer in layers]}
    config = Blob(json.dumps({"architecture": "amd64", "os": "linux", "rootfs": rootfs}).encode())
    manifest = {
        "schemaVersion": 2,
        "mediaType": MANIFEST_TYPE,
        "config": config.descriptor(CONFIG_TYPE),
        "layers": [layer.descriptor(LAYER_TYPE) for layer in layers],
    }
    return Image(f"{parent}/{os.urandom(6).hex()}", Blob(json.dumps(manifest).encode()), config, layers)


def ordinary_layer_sizes(total_bytes: int) -> list[int]:
    """The sizes of eight layers that add up to about `total_bytes`."""
    return [max(LAYER_BYTES_MIN, total_bytes * share // sum(ORDINARY_LAYERS)) for share in ORDINARY_LAYERS]
