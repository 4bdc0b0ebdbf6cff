#!/bin/bash
# Runs make as root in Debian, with its own Docker engine. GitHub's runners have Ubuntu, whose newer C library
# would make the programs unusable on Debian 12. Only for disposable machines: the container is privileged.
set -euo pipefail

options=(--privileged --init --cgroupns host --volume /dev:/dev --volume /var/lib/docker --volume /tmp --env CI)
if micromamba=$(command -v micromamba); then options+=(--volume "$micromamba:/usr/local/bin/micromamba:ro"); fi

docker run --rm "${options[@]}" --volume "$PWD:/src" --workdir /src rust:1.95-bookworm bash -euc '
    git config --global --add safe.directory /src
    rustup component add clippy rustfmt
    apt-get update -qq
    apt-get install -y -qq --no-install-recommends docker.io
    container=docker dockerd >/var/log/dockerd.log 2>&1 &
    timeout 60 sh -c "until docker info >/dev/null 2>&1; do sleep 1; done" || { cat /var/log/dockerd.log; exit 1; }
    make "$@"' make "$@"
