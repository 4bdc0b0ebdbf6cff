#!/bin/bash
# Builds the Java YCSB's binding for Nezha, and adds it to the unpacked YCSB release in $YCSB_HOME as the database
# `nezha`. Installs the Debian packages that are missing. See docs/using/ycsb.md.
set -euo pipefail

# gRPC and what it needs at run time.
JARS=(
    grpc-{api,context,core,netty,protobuf,protobuf-lite,stub}
    netty-{buffer,codec,codec-http,codec-http2,common,handler,resolver,transport}
    guava perfmark-api protobuf
)
# Only the compiler needs the annotation on the generated stubs.
ANNOTATIONS=/usr/share/java/geronimo-annotation-1.3-spec.jar
here=$(cd "$(dirname "$0")" && pwd)
root=$here/../../..

bindings=${YCSB_HOME:-}/bin/bindings.properties
if ! [ -f "$bindings" ] || ! compgen -G "${YCSB_HOME:-}/lib/core-*.jar" >/dev/null; then
    echo "no YCSB release in YCSB_HOME='${YCSB_HOME:-}': unpack ycsb-0.17.0.tar.gz, and set YCSB_HOME to its folder" >&2
    exit 2
fi
"$root/deploy/setup/deps.sh" java

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
mkdir "$work/stubs" "$work/classes" "$work/lib"
for name in "${JARS[@]}"; do
    cp "/usr/share/java/$name.jar" "$work/lib/"
done

# Debian's protoc, because the code of a newer one would not compile against Debian's protobuf.jar.
/usr/bin/protoc -I "$root/proto/schema" "$root"/proto/schema/nezha/{v1,etcd}/*.proto \
    --plugin=protoc-gen-grpc-java=/usr/bin/grpc_java_plugin --java_out="$work/stubs" --grpc-java_out="$work/stubs"
javac -d "$work/classes" -sourcepath "$work/stubs" -classpath "$YCSB_HOME/lib/*:$work/lib/*:$ANNOTATIONS" \
    "$here/NezhaClient.java"
jar --create --file "$work/lib/nezha-binding.jar" -C "$work/classes" .

# This is where $YCSB_HOME/bin/ycsb.sh looks for a binding.
rm -rf "$YCSB_HOME/nezha-binding/lib"
mkdir -p "$YCSB_HOME/nezha-binding"
mv "$work/lib" "$YCSB_HOME/nezha-binding/"
if ! grep -q '^nezha:' "$bindings"; then printf '\nnezha:nezha.ycsb.NezhaClient\n' >>"$bindings"; fi
echo "added the database nezha; try: $YCSB_HOME/bin/ycsb.sh load nezha -P $YCSB_HOME/workloads/workloada"
