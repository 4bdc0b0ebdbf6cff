# An image that contains only kvd, kvctl, their shared libraries and CA certificates: no shell and no packages.
#
#   docker build -f deploy/Dockerfile -t nezha .    compiles in the Rust image, as `docker compose up` does
#   deploy/image.sh                                 also sets the labels, and works without a registry
#
# The file uses no feature of BuildKit, because Debian 12's Docker has the classic builder.

# The Debian release determines the version of the C library in the image.
ARG BASE=rust:1.95-bookworm

FROM ${BASE} AS tools
# clang compiles RocksDB twice as fast as g++.
RUN apt-get update -qq && apt-get install -y -qq --no-install-recommends clang libclang-dev python3 >/dev/null
WORKDIR /src

FROM tools AS sources
COPY . .
RUN deploy/sources.py /inputs

FROM tools AS build
# A profile of Cargo.toml: `release` is that of `make run`, and `dist` adds link-time optimization.
ARG PROFILE=release
ENV CXX=/usr/local/bin/cxx.sh BUILD="cargo build --workspace --locked --profile $PROFILE --bin kvd --bin kvctl"
# As in .cargo/config.toml.
ENV AWS_LC_SYS_NO_JITTER_ENTROPY=1
COPY deploy/setup/cxx.sh /usr/local/bin/

COPY --from=sources /inputs/dependencies .
RUN cargo fetch --locked --quiet --target "$(rustc --print host-tuple)" && \
    echo "compiling the dependencies once; RocksDB prints nothing for many minutes" && $BUILD && \
    rm -f target/*/build/librocksdb-sys-*/out/*.o target/*/build/librocksdb-sys-*/out/*.pch

COPY --from=sources /inputs/programs .
# Cargo compares modification times, and the sources may be older than the empty crates of the previous step.
RUN find . -path ./target -prune -o -type f -exec touch {} + && $BUILD && \
    install -D -t /programs target/*/kvd target/*/kvctl && rm -r target

COPY LICENSE .
COPY deploy deploy
RUN deploy/package/licenses.py /root-of-image/usr/share/doc/nezha && \
    deploy/root.sh /root-of-image /volume-of-image /programs

# For programs that were compiled outside of Docker, deploy/image.sh replaces all stages above.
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
ENV KVD_DATA_DIR=/data KVD_LISTEN_CLIENT=[::]:7379
VOLUME /data
EXPOSE 7379 7380
# On SIGTERM, kvd rejects new requests, completes those in flight, and transfers leadership.
STOPSIGNAL SIGTERM
# A container is healthy if the health service of its own member reports that it serves linearizable reads.
HEALTHCHECK --interval=5s --timeout=4s --start-period=60s --retries=2 \
    CMD ["kvctl", "--endpoints", "127.0.0.1:7379", "--timeout", "3s", "health", "--service"]
ENTRYPOINT ["kvd"]
