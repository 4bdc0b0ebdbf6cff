#!/bin/bash
# Installs Debian packages for a user who cannot become root. Unpacks them with all their dependencies into
# ~/.cache/nezha/debian/NAME, and writes a wrapper for each of their commands into ~/.cache/nezha/debian/bin,
# which the Makefile adds to PATH. Usage: install-for-user.sh NAME PACKAGE...
set -euo pipefail

base=${XDG_CACHE_HOME:-$HOME/.cache}/nezha/debian
root=$base/$1
mkdir -p "$base/bin"
# Prevents concurrent installations.
exec 9>"$base/lock"
flock 9
# The wrappers must not find each other.
PATH=${PATH//"$base/bin:"/}

rm -rf "$root"
"$(dirname "$0")/debian.sh" unpack "$root" "${@:2}"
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
for package in "${@:2}"; do
    case "$package" in
    gcc) wrap cc "$bin/gcc" "'--sysroot=$root'" ;;
    g++) wrap c++ "$bin/g++" "'--sysroot=$root'" ;;
    clang) wrap clang++ "$bin/clang++" "'--sysroot=$root'" ;;
    libclang-dev)
        # The build script of RocksDB loads libclang.
        settings="export LIBCLANG_PATH='$(echo "$root"/usr/lib/llvm-*/lib)' BINDGEN_EXTRA_CLANG_ARGS=\"'--sysroot=$root'\""
        wrap cargo "$(command -v cargo)" "" "$settings"
        ;;
    protobuf-compiler) wrap protoc "$bin/protoc" ;;
    libprotobuf-dev) ;;
    python3-pip) wrap python3 "$bin/python3" ;;
    etcd-client) wrap etcdctl "$bin/etcdctl" ;;
    nginx) wrap nginx "$root/usr/sbin/nginx" ;;
    prometheus) wrap prometheus "$bin/prometheus" && wrap promtool "$bin/promtool" ;;
    *) wrap "$package" "$bin/$package" ;;
    esac
done
