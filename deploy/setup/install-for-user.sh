#!/bin/bash
# Provides packages/build.apt or packages/test.apt for a user who cannot become root. Unpacks the packages with all their
# dependencies into ~/.cache/nezha/debian/NAME, and writes a wrapper for each program into ~/.cache/nezha/debian/bin,
# which the Makefile adds to PATH. Usage: install-for-user.sh build|test
set -euo pipefail

scripts=$(dirname "$0")
base=${XDG_CACHE_HOME:-$HOME/.cache}/nezha/debian
root=$base/$1
mkdir -p "$base/bin"
# Prevents concurrent installations.
exec 9>"$base/lock"
flock 9
# The wrappers must not find each other.
PATH=${PATH//"$base/bin:"/}

echo "unpacking them into $root, which needs no root"
# A list counts as installed once its files exist, so a failure must leave none.
trap 'rm -rf "$root"' EXIT
rm -rf "$root"
awk '/^[^#]/ { print $1 }' "$scripts/packages/$1.apt" | xargs "$scripts/debian.sh" unpack "$root"
# Absolute links would lead into the system.
find "$root" -type l -lname '/*' | while read -r link; do ln -sfT "$root$(readlink "$link")" "$link"; done
# Programs load only the libraries from here that the system lacks, because the C library must match the
# system's loader.
mkdir "$root/libraries"
for library in "$root"/{,usr/}lib/*-linux-gnu/*.so*; do
    if ! [ -e "${library#"$root"}" ]; then ln -sf "$library" "$root/libraries/"; fi
done

wrap() { # command, program, text of its first arguments, lines that run before it
    cat >"$base/bin/$1" <<END
#!/bin/sh
export PATH="\$PATH:$root/usr/bin" LD_LIBRARY_PATH="$root/libraries\${LD_LIBRARY_PATH:+:\$LD_LIBRARY_PATH}"
${4:-}
exec "$2" ${3:-} "\$@"
END
    chmod +x "$base/bin/$1"
}

bin=$root/usr/bin
if [ "$1" = build ]; then
    wrap cc "$bin/gcc" "'--sysroot=$root'"
    wrap c++ "$bin/g++" "'--sysroot=$root'"
    # The build script of RocksDB loads libclang.
    settings="export LIBCLANG_PATH='$(echo "$root"/usr/lib/llvm-*/lib)' BINDGEN_EXTRA_CLANG_ARGS=\"'--sysroot=$root'\""
    wrap cargo "$(command -v cargo)" "" "$settings"
else
    wrap protoc "$bin/protoc"
    command -v git >/dev/null || wrap git "$bin/git"
    command -v openssl >/dev/null || wrap openssl "$bin/openssl"
    python3 -m pip --version &>/dev/null || wrap python3 "$bin/python3"
fi
trap - EXIT
