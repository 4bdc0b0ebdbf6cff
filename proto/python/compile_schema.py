"""Prints nezha/schema.binpb, the compiled schema that lets the package install without protoc. `make fix` runs it."""

import pathlib
import subprocess
import sys

HERE = pathlib.Path(__file__).resolve().parent
FILES = ["status.proto", *(f"nezha/v1/{name}.proto" for name in ("auth", "cluster", "kv", "outcome", "watch"))]

if __name__ == "__main__":
    protoc = [sys.executable, "-m", "grpc_tools.protoc", f"-I{HERE.parent / 'schema'}", f"-I{HERE}", "--include_imports"]
    sys.stdout.buffer.write(subprocess.check_output([*protoc, "-o/dev/stdout", *FILES]))
