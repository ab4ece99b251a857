# The image contains one static binary. `make image` compiles it and builds this file (see build-image).
FROM scratch

LABEL org.opencontainers.image.title="flotilla" \
      org.opencontainers.image.description="A highly available OCI registry for Kubernetes" \
      org.opencontainers.image.licenses="Apache-2.0"

COPY LICENSE /LICENSE
COPY THIRD-PARTY-NOTICES /THIRD-PARTY-NOTICES
# Certificate authorities for outgoing TLS connections.
COPY ca-certificates.crt /etc/ssl/certs/ca-certificates.crt
COPY passwd group /etc/
# A new volume takes its owner from this directory.
COPY --chown=65532:65532 data /var/lib/flotilla
COPY --chmod=0755 flotilla /flotilla

USER 65532:65532
# Also for a single node: a container's loopback address cannot be reached from outside.
ENV FLOTILLA_DATA_DIR=/var/lib/flotilla \
    FLOTILLA_LISTEN=0.0.0.0:5000
VOLUME ["/var/lib/flotilla"]
EXPOSE 5000 7000

ENTRYPOINT ["/flotilla"]
CMD ["serve"]
