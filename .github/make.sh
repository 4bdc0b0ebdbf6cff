#!/bin/bash
# Runs .ci/run, or make with these arguments, as root in Debian, with its own Docker engine, and with all caches in target/. GitHub's runners have
# Ubuntu, whose newer C library would make the programs unusable on Debian 12. Only for disposable machines: the
# container is privileged.
set -euo pipefail

options=(--privileged --init --cgroupns host --volume /dev:/dev --volume /var/lib/docker --volume /tmp --env CI)
options+=(--env XDG_CACHE_HOME=/src/target/cache --volume "$PWD/target/cache/registry:/usr/local/cargo/registry")
if micromamba=$(command -v micromamba); then options+=(--volume "$micromamba:/usr/local/bin/micromamba:ro"); fi

docker run --rm "${options[@]}" --volume "$PWD:/src" --workdir /src rust:1.95-bookworm bash -euc '
    git config --global --add safe.directory /src
    rustup component add clippy rustfmt
    trap "chmod -R a+rX target" EXIT
    .ci/run "$@"' make "$@"
