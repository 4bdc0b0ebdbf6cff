#!/bin/bash
# Runs three fresh Debian machines with systemd, as the containers NAME-n1, NAME-n2 and NAME-n3. Their host
# names are n1, n2 and n3, and root can use ssh between them. Open a shell with `docker exec -it NAME-n1 bash`.
#
#   machines.sh up NAME [FILE...]    replaces the machines, and copies the files into /root of each
#   machines.sh down NAME            removes the machines and their data
#   machines.sh probe                checks that this host can run them
set -euo pipefail
deploy=$(dirname "$0")/../../../deploy

# The containers are not privileged: they have no devices of the host, and /sys and /proc/sys are read-only.
# systemd needs to mount, also for the sandboxes of its units.
options=(--cap-add SYS_ADMIN --security-opt apparmor=unconfined --cgroupns private --tmpfs /run --env container=docker)
# Only the root cgroup has no type. In it, systemd would move the processes of the host.
mount_cgroup='umount -R /sys/fs/cgroup && mount -t cgroup2 none /sys/fs/cgroup && cat /sys/fs/cgroup/cgroup.type'

down() { # name
    docker rm --force --volumes "$1"-n{1,2,3} >/dev/null 2>&1 || true
    docker network rm "$1" >/dev/null 2>&1 || true
}

up() { # name, file...
    local image=nezha-machine base
    base=$("$deploy/base.sh")
    eval "$(apt-config shell http_proxy Acquire::http::Proxy https_proxy Acquire::https::Proxy)"
    export http_proxy https_proxy
    # The test installs etcd later, without a network.
    docker build --quiet --tag "$image" --network host --build-arg http_proxy --build-arg https_proxy - >/dev/null <<END
FROM $base
RUN echo force-unsafe-io >/etc/dpkg/dpkg.cfg.d/test && echo 'APT::Install-Recommends "false";' >/etc/apt/apt.conf.d/test && \
    apt-get update -o Acquire::Languages=none && \
    apt-get install -y systemd openssh-server openssl && \
    ssh-keygen -q -t ed25519 -N '' -f ~/.ssh/id_ed25519 && cp ~/.ssh/id_ed25519.pub ~/.ssh/authorized_keys && \
    sed 's/^/n1,n2,n3 /' /etc/ssh/ssh_host_ed25519_key.pub >~/.ssh/known_hosts && \
    apt-get install -y --download-only etcd-server etcd-client && \
    systemctl mask apt-daily.timer apt-daily-upgrade.timer sys-fs-fuse-connections.mount && : >/etc/machine-id
END
    down "$1"
    docker network create "$1" >/dev/null
    for host in n1 n2 n3; do
        # The volume keeps the data off the overlay file system.
        docker run --detach --name "$1-$host" --hostname "$host" --network "$1" --network-alias "$host" --workdir /root \
            --volume /var/lib --stop-signal SIGRTMIN+3 "${options[@]}" "$image" \
            sh -c "$mount_cgroup && exec /lib/systemd/systemd" >/dev/null
    done
    for machine in "$1"-n{1,2,3}; do
        docker exec "$machine" timeout 300 sh -c 'until systemctl -q is-active multi-user.target 2>/dev/null; do sleep 0.2; done'
        for file in "${@:2}"; do docker cp "$file" "$machine:/root/"; done
    done
}

case "${1:-} ${2:+NAME}" in
"up NAME" | "down NAME") "$@" ;;
"probe ") docker run --rm "${options[@]}" "$("$deploy/base.sh")" sh -c "$mount_cgroup" ;;
*)
    sed -n 's/^#   /usage: /p' "$0" >&2
    exit 2
    ;;
esac
