# An image that contains only kvd, kvctl, their shared libraries and CA certificates: no shell and no packages.
#
#   docker build -f deploy/Dockerfile -t nezha .      compiles in the Rust image
#   deploy/image.sh                                   does the same; if no registry is reachable, it copies binaries that were
#                                                     built on Debian, and uses a base image of Debian packages

# The Debian release determines the version of the C library in the image.
ARG BASE=rust:1.95-bookworm

FROM ${BASE} AS build
LABEL nezha.stage=build
WORKDIR /src
COPY . .
# Version that `kvctl status` shows: the package version, optionally followed by a plus sign and a suffix. Compiled into kvd.
ARG VERSION=
RUN NEZHA_VERSION="$VERSION" deploy/root.sh /root-of-image /volume-of-image

FROM scratch AS programs
COPY --from=build /root-of-image /

ARG VERSION=
ARG REVISION=
ARG CREATED=
LABEL org.opencontainers.image.title="Nezha" \
      org.opencontainers.image.description="A replicated key-value store that writes every value once" \
      org.opencontainers.image.licenses="Apache-2.0" \
      org.opencontainers.image.version="$VERSION" \
      org.opencontainers.image.revision="$REVISION" \
      org.opencontainers.image.created="$CREATED"
ENV PATH=/usr/local/bin

# With `--target etcd`: replaces the image of etcd. Like that image, it runs as root: kubeadm's static pod
# names no user, and only root can read its keys and its data directory.
FROM programs AS etcd
EXPOSE 2379 2380
CMD ["etcd"]

FROM programs AS kvd
COPY --from=build --chown=65532:65532 /volume-of-image /
USER 65532:65532
ENV KVD_DATA_DIR=/data KVD_LISTEN_CLIENT=0.0.0.0:7379
VOLUME /data
EXPOSE 7379 7380
# On SIGTERM, kvd rejects new requests, completes those in flight, and transfers leadership.
STOPSIGNAL SIGTERM
# A container is healthy if the health service of its own member reports that it serves linearizable reads.
HEALTHCHECK --interval=5s --timeout=4s --start-period=60s --retries=2 \
    CMD ["kvctl", "--endpoints", "127.0.0.1:7379", "--timeout", "3s", "health", "--service"]
ENTRYPOINT ["kvd"]
