#!/bin/bash
# Builds the Debian package, the archive, the image and their checksums from the kvd and kvctl in BINARIES.
# Replaces those of an earlier run in OUTPUT. The default of IMAGE_TAG is nezha:VERSION.
set -euo pipefail
if [ "$#" -lt 2 ]; then
    echo "usage: build.sh BINARIES OUTPUT [IMAGE_TAG]" >&2
    exit 2
fi
umask 022
mkdir -p "$2"
binaries=$(realpath "$1") output=$(realpath "$2")
cd "$(dirname "$0")/../.."
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

# dpkg-shlibdeps and dpkg-gencontrol expect this layout.
root=$work/debian/tmp
share=$root/usr/share
version=$("$binaries/kvd" --version | cut -d' ' -f2)
architecture=$(dpkg --print-architecture)
tag=${3:-nezha:${version/+/-}}
# The same commit and binaries give the same package and archive.
SOURCE_DATE_EPOCH=${SOURCE_DATE_EPOCH:-$(git show --no-patch --format=%ct 2>/dev/null || date +%s)}
export SOURCE_DATE_EPOCH

copy() { install -D -m 0644 -t "$@"; } # folder, file...

collect_files() {
    mkdir -p "$root/usr/bin"
    for program in kvd kvctl; do
        # Symbols remain, for backtraces.
        strip --strip-debug -o "$root/usr/bin/$program" "$binaries/$program"
        "$root/usr/bin/$program" --write-manual "$share"
        mv "$share/bash-completion/completions/$program"{.bash,}
        rm "$share/$program-options.md"
    done
    deploy/setup/rocksdb.sh copy "$binaries/kvd" "$root/usr/lib/nezha"
    gzip -9 --no-name "$share"/man/man1/*
    deploy/package/licenses.py "$share/doc/nezha"
    cp -r --no-preserve=mode --parents ./*.md docs {benches,proto}/README.md "$share/doc/nezha/"
    copy "$share/nezha/monitoring" deploy/monitoring/{rules.yml,dashboard.json}
    cp -r --no-preserve=mode proto/schema "$share/nezha/proto"
    copy "$root/lib/systemd/system" deploy/package/systemd/*.service
    for unit in nezha nezha-backup; do
        copy "$root/lib/systemd/system/$unit.service.d" deploy/package/systemd/hardening.conf
    done
    copy "$root/etc/nezha" deploy/package/etc/*
    # These files may get the credentials of S3.
    chmod 0600 "$root"/etc/nezha/*.env
}

build_archive() {
    local name=nezha-$version-linux-$architecture folders=("$root"/usr/*)
    tar --create --gzip --file "$output/$name.tar.gz" --sort=name --owner=0 --group=0 --mtime="@$SOURCE_DATE_EPOCH" \
        --transform "s,^,$name/," -C "$root" etc lib -C "$root/usr" "${folders[@]##*/}"
}

build_debian_package() (
    copy "$work/debian" deploy/package/debian/control
    copy "$share/doc/nezha" deploy/package/debian/copyright
    install -D -t "$root/DEBIAN" deploy/package/debian/{postinst,prerm,postrm}
    cd "$work"
    # With a tilde, a build from git or a release candidate sorts before its release.
    printf 'nezha (%s) stable; urgency=medium\n\n  * See CHANGELOG.md.\n\n -- %s  %s\n' "${version//[-+]/\~}" \
        "$(sed -n 's/^Maintainer: //p' debian/control)" "$(date -uR -d "@$SOURCE_DATE_EPOCH")" >debian/changelog
    gzip -9 --no-name <debian/changelog >"$share/doc/nezha/changelog.gz"
    dpkg-shlibdeps "$root"/usr/bin/*
    dpkg-gencontrol
    cd "$root"
    find etc -type f -printf '/%p\n' | sort >DEBIAN/conffiles
    find lib usr -type f -exec md5sum {} + | sort -k2 >DEBIAN/md5sums
    dpkg-deb --root-owner-group --build . "$output/nezha_${version}_$architecture.deb" >/dev/null
)

build_image() {
    BASE=debian BINARIES=$root/usr/bin deploy/image.sh "$tag"
    docker save "$tag" "$tag-etcd" | gzip >"$output/nezha-$version-image-$architecture.tar.gz"
}

rm -f "$output"/{nezha_*.deb,nezha-*.tar.gz,SHA256SUMS}
collect_files
build_archive
build_debian_package
if docker info >/dev/null 2>&1 && deploy/base.sh >/dev/null; then
    build_image
else
    echo "build.sh: the image was NOT built: it needs root and a running Docker engine on Debian" >&2
fi
cd "$output"
sha256sum nezha_*.deb nezha-*.tar.gz >SHA256SUMS
du -h "$output"/{nezha_*.deb,nezha-*.tar.gz,SHA256SUMS}
echo "Next: docs/operating/install.md"
