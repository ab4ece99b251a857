# `docker build .` compiles Flotilla, which needs 8 GB of memory, and packs the one static binary.
# deploy/build-image replaces the first stage with a binary that was compiled outside.

# Debian or a derivative, with Rust, a C compiler, make and Python.
ARG RUST_IMAGE=docker.io/library/rust:1.95-bookworm
ARG BASE_IMAGE=scratch

FROM $RUST_IMAGE AS build
WORKDIR /src
COPY . .
RUN binary=$(deploy/build-binary) && deploy/image-files "$binary" /files

FROM $BASE_IMAGE

LABEL org.opencontainers.image.title="flotilla" \
      org.opencontainers.image.description="A highly available OCI registry for Kubernetes" \
      org.opencontainers.image.licenses="Apache-2.0"

COPY --from=build /files/root /
# A new volume takes its owner from this directory.
COPY --from=build --chown=65532:65532 /files/data /var/lib/flotilla

USER 65532:65532
# Also for a single node: a container's loopback address cannot be reached from outside.
ENV FLOTILLA_DATA_DIR=/var/lib/flotilla \
    FLOTILLA_LISTEN=0.0.0.0:5000
VOLUME ["/var/lib/flotilla"]
EXPOSE 5000 7000

ENTRYPOINT ["/flotilla"]
CMD ["serve"]
