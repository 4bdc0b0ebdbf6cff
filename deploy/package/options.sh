#!/bin/bash
# Generates the option references from the kvd and kvctl in BINARIES, or checks that they are current.
set -euo pipefail
if [[ "$#" -ne 2 || ! "$1" =~ ^(write|check)$ ]]; then
    echo "usage: options.sh write|check BINARIES" >&2
    exit 2
fi
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
for program in kvd kvctl; do "$2/$program" --write-manual "$work"; done

cd "$(dirname "$0")/../.."
for page in docs/operating/kvd-options.md docs/using/kvctl-options.md; do
    if [ "$1" = write ]; then
        cp "$work/${page##*/}" "$page"
    elif ! diff --unified=0 "$page" "$work/${page##*/}"; then
        echo "$page is stale: run 'make fix'" >&2
        exit 1
    fi
done
