#!/bin/bash
# Runs clang++ for rocksdb.sh. RocksDB's larger sources share one precompiled header, because their headers
# take longer to compile than their code.
set -euo pipefail

source='' flags=()
arguments=("$@")
for ((i = 0; i < $#; i++)); do
    case "${arguments[i]}" in
    -o) ((++i)) ;;
    -c) ;;
    *.cc) source=${arguments[i]} ;;
    *) flags+=("${arguments[i]}") ;;
    esac
done

# Excludes sources that need few of the header's includes, and those that configure headers with macros.
[[ "$source" =~ ^rocksdb/(db|table|utilities|cache|options|memtable|file)/ ]] || exec clang++ "$@"
header=$OUT_DIR/db_impl.pch
(
    flock 9
    [ ! -e "$header" ] || exit 0
    echo '#include "db/db_impl/db_impl.h"' >"$header.h"
    clang++ "${flags[@]}" -fpch-instantiate-templates -x c++-header "$header.h" -o "$header"
) 9>"$header.lock" || exec clang++ "$@"
# If the precompiled header does not match the source, compile without it.
clang++ -include-pch "$header" "$@" 2>/dev/null || exec clang++ "$@"
