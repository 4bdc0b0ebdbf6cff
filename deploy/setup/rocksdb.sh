#!/bin/bash
# Provides RocksDB in ~/.cache/nezha, for all profiles and clones.
#
#   rocksdb.sh configure            makes cargo link conda-forge's library, or else the bundled one
#   rocksdb.sh bundled PROFILE      compiles the crate's bundled source once, and prints the folder of the library
#   rocksdb.sh copy PROGRAM FOLDER  copies conda-forge's libraries if PROGRAM loads them; for the images of tests
set -euo pipefail
scripts=$(cd "$(dirname "$0")" && pwd)
root=${scripts%/deploy/setup}
cache=${XDG_CACHE_HOME:-$HOME/.cache}/nezha
# The crate's version ends with that of RocksDB.
version=$(sed -n '/^name = "librocksdb-sys"/{n;s/.*+\(.*\)"/\1/p}' "$root/Cargo.lock")
# Other features of the crate, or another C++ library, need another build.
key=$({ grep '^rocksdb =' "$root/Cargo.toml"; c++ --version 2>&1 || true; } | cksum | cut -d' ' -f1)
bundled_folder=$cache/rocksdb-$version-bundled-$key

bundled() { # profile
    local folder=$bundled_folder output
    if ! [ -e "$folder/librocksdb.a" ]; then
        # Packages contain this library, so it must not depend on flags such as target-cpu.
        export RUSTFLAGS='' CXXFLAGS=''
        "$scripts/deps.sh" clang >&2 || echo "continuing without clang, which only makes the build faster" >&2
        echo "compiling RocksDB $version into $folder; this is needed once, and takes almost half of the time of the first build" >&2
        if command -v clang++ >/dev/null; then export CXX=$scripts/cxx.sh; fi
        output=$(cd "$root" && ROCKSDB_COMPILE=1 cargo build --locked --profile "$1" --package librocksdb-sys \
            --message-format json-render-diagnostics | sed -n 's|.*"out_dir":"\([^"]*/librocksdb-sys-[^"]*\)".*|\1|p')
        install -D -m 0644 "$output/librocksdb.a" "$folder/$$.tmp"
        mv "$folder/$$.tmp" "$folder/librocksdb.a"
        rm -f "$output"/*.o "$output"/*.pch
    fi
    echo "$folder"
}

# Installs conda-forge's library, unless an earlier build has compiled the bundled one. Succeeds if a program can load it.
has_ready_library() { # folder
    local probe=$root/target/rocksdb-probe.$$ code=0
    if [ -n "${RUSTFLAGS+set}${CARGO_ENCODED_RUSTFLAGS+set}" ]; then
        echo "not using conda-forge's rocksdb: RUSTFLAGS would replace the flag with its search path" >&2
        return 1
    fi
    if [ -d "$bundled_folder" ] && ! [ -e "$1/../installed" ]; then return 1; fi
    if ! "$scripts/deps.sh" conda rocksdb "$version" "*_default"; then
        echo "continuing without conda-forge's rocksdb, which only makes the build faster" >&2
        return 1
    fi
    c++ -x c++ - -o "$probe" -L"$1" "-Wl,--no-as-needed,-rpath,$1" -lrocksdb <<<"int main() {}" && "$probe" || code=1
    rm -f "$probe"
    return "$code"
}

configure() {
    local folder=$cache/rocksdb-$version/lib settings
    # An interrupted download must not start the compiler.
    trap 'exit 130' INT
    if has_ready_library "$folder"; then
        settings="target.'cfg(unix)'.rustflags = ['-Clink-arg=-Wl,-rpath,\$ORIGIN/../lib/nezha:$folder']"
    else
        folder=$(bundled release) settings="env.ROCKSDB_STATIC = '1'"
    fi
    mkdir -p "$root/target"
    printf "env.ROCKSDB_LIB_DIR = '%s'\n%s\n" "$folder" "$settings" >"$root/target/rocksdb.toml.$$"
    mv "$root/target/rocksdb.toml.$$" "$root/target/rocksdb.toml"
}

# The program finds the libraries if FOLDER is ../lib/nezha, seen from its own folder.
copy() { # program, folder
    local loaded
    loaded=$(ldd "$1")
    if [[ "$loaded" = *librocksdb* ]]; then
        sed -nE 's,.* => (.*/(lib/nezha/|nezha/rocksdb-).*) \(0x.*,\1,p' <<<"$loaded" | xargs -d '\n' install -D -t "$2"
    fi
}

shopt -s inherit_errexit
case "${1:-} $#" in
"configure 1" | "bundled 2" | "copy 3") "$@" ;;
*)
    sed -n 's/^#   /usage: /p' "$0" >&2
    exit 2
    ;;
esac
