"""The fsspec file system for `nezha://host:port/path`. fsspec finds it through the package's entry point."""

import contextlib
import datetime
import os
import pathlib
import shutil
import sys
import tempfile
from collections.abc import Iterable, Iterator
from typing import Any

from fsspec.spec import AbstractBufferedFile, AbstractFileSystem
from fsspec.utils import stringify_path

from . import _native
from ._client import Client
from ._errors import Conflict, Refused
from ._settings import Tls
from ._types import Duration
from ._waiting import wait

SCHEME = "nezha://"
Info = dict[str, Any]


def _name(path: str) -> bytes:
    """Returns the stored name. As with local files, surrogates stand for bytes that are not UTF-8."""
    return path.encode(errors="surrogateescape")


def _path(name: bytes) -> str:
    return name.decode(errors="surrogateescape")


def _file_info(file: _native.StoredFile) -> Info:
    return {"name": _path(file.name), "type": "file", "size": file.size, "mtime": file.written_ms / 1000, "revision": file.revision}


def _folder_info(path: str) -> Info:
    return {"name": path, "type": "directory", "size": 0}


class NezhaFileSystem(AbstractFileSystem):
    """The files of one cluster. It takes the arguments of `nezha.Client`, and a `ttl` for new files.

    `open` takes `ttl` and `if_revision` for one file.
    """

    protocol = "nezha"

    def __init__(
        self,
        endpoints: str | Iterable[str],
        *,
        timeout: Duration = 30,
        tls: Tls | None = None,
        user: str | None = None,
        password: str | None = None,
        ttl: Duration | None = None,
        **options: Any,
    ) -> None:
        if "if_revision" in options:
            raise TypeError("if_revision applies to one file, so pass it to the file system's open")
        super().__init__(**options)
        self._ttl = ttl
        self._client = Client(endpoints, timeout=timeout, tls=tls, user=user, password=password)
        self._endpoints = endpoints if isinstance(endpoints, str) else ",".join(endpoints)

    @classmethod
    def _strip_protocol(cls, path: Any) -> Any:
        if isinstance(path, list):
            return [cls._strip_protocol(each) for each in path]
        text = stringify_path(path)
        # A URL parser would cut the name at ? and #.
        name = text.removeprefix(SCHEME).partition("/")[2] if text.startswith(SCHEME) else text
        return "/".join(filter(None, name.split("/")))

    @staticmethod
    def _get_kwargs_from_urls(path: str) -> dict[str, str]:
        endpoints = path.removeprefix(SCHEME).partition("/")[0]
        return {"endpoints": endpoints} if path.startswith(SCHEME) and endpoints else {}

    def unstrip_protocol(self, name: str) -> str:
        return f"{SCHEME}{self._endpoints}/{self._strip_protocol(name)}"

    def info(self, path: str, **_: Any) -> Info:
        path = self._strip_protocol(path)
        if file := self._stat(path):
            return _file_info(file)
        if not path or self._is_folder(path):
            return _folder_info(path)
        raise FileNotFoundError(path)

    def exists(self, path: str, **_: Any) -> bool:
        # fsspec would turn any error into False, even an outage or Ctrl-C.
        with contextlib.suppress(FileNotFoundError):
            return bool(self.info(path))
        return False

    def isfile(self, path: str) -> bool:
        return self._stat(self._strip_protocol(path)) is not None

    def ls(self, path: str, detail: bool = True, **_: Any) -> list[Info] | list[str]:
        path = self._strip_protocol(path)
        prefix = _name(path and path + "/")
        folders, files = wait(self._files().list_folder(prefix))
        # A path cannot express an empty part of a name.
        found = [_folder_info(_path(folder[:-1])) for folder in folders if folder != prefix + b"/"]
        found += [_file_info(file) for file in files if file.name != prefix]
        if not found and (own := self.info(path))["type"] == "file":
            found = [own]
        found.sort(key=lambda info: info["name"])
        return found if detail else [info["name"] for info in found]

    def modified(self, path: str) -> datetime.datetime:
        return datetime.datetime.fromtimestamp(self._existing(self._strip_protocol(path)).written_ms / 1000, datetime.UTC)

    def rm_file(self, path: str) -> None:
        if not wait(self._files().delete(_name(self._strip_protocol(path)))):
            raise FileNotFoundError(path)

    def rm(self, path: str | list[str], recursive: bool = False, maxdepth: int | None = None) -> None:
        # A folder vanishes with its files.
        entries = [self.info(each) for each in self.expand_path(path, recursive=recursive, maxdepth=maxdepth)]
        for entry in entries:
            if entry["type"] == "directory" and not recursive:
                raise IsADirectoryError(f"{entry['name']!r} is a folder, so pass recursive=True")
        for entry in entries:
            if entry["type"] == "file":
                self.rm_file(entry["name"])

    def mv(self, path1: str | list[str], path2: str | list[str], recursive: bool = False, maxdepth: int | None = None, **options: Any) -> None:
        # fsspec would remove all that `path1` matches, including files that are their own target or were never copied.
        self.copy(path1, path2, recursive=recursive, maxdepth=maxdepth, on_error="raise", is_move=True, **options)

    def get_file(self, rpath: str, lpath: Any = None, **options: Any) -> None:
        """Gives a local file its name only when it is complete."""
        target = pathlib.Path(lpath).resolve() if isinstance(lpath, str | os.PathLike) and "outfile" not in options else None
        if target is None or (target.exists() and not target.is_file()) or self.isdir(rpath):
            super().get_file(rpath, lpath, **options)
            return
        target.parent.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(prefix=".nezha-", dir=target.parent) as folder:
            staged = os.path.join(folder, target.name)
            super().get_file(rpath, staged, **options)
            if target.exists():
                shutil.copymode(target, staged)
            os.replace(staged, target)

    def cp_file(self, path1: str, path2: str, *, is_move: bool = False, **options: Any) -> None:
        if self.isdir(path1):
            return
        with self.open(path1) as source, self.open(path2, "wb", **options) as target:
            shutil.copyfileobj(source, target, self.blocksize)
        if is_move and source.path != target.path:
            self.rm_file(path1)

    def pipe_file(self, path: str, value: bytes, mode: str = "overwrite", **options: Any) -> None:
        super().pipe_file(path, value, **_condition(mode), **options)

    def put_file(self, lpath: str | os.PathLike[str], rpath: str, mode: str = "overwrite", **options: Any) -> None:
        super().put_file(lpath, rpath, **_condition(mode), **options)

    def _open(self, path: str, mode: str = "rb", **options: Any) -> "NezhaFile":
        return NezhaFile(self, path, mode, **{"ttl": self._ttl} | options)

    def _files(self) -> _native.Files:
        return _native.Files(self._client._cluster.calls(None))

    def _stat(self, path: str) -> _native.StoredFile | None:
        try:
            return wait(self._files().stat(_name(path))) if path else None
        except Refused as error:
            if error.reason != "PERMISSION_DENIED":
                raise
            # Permission on the prefix "app/" covers the folder app, but not a file of that name. Without it, this fails too.
            self._is_folder(path)
            return None

    def _is_folder(self, path: str) -> bool:
        return next(self._client.scan(prefix=_name(path + "/"), keys_only=True, limit=1), None) is not None

    def _existing(self, path: str) -> _native.StoredFile:
        if file := self._stat(path):
            return file
        raise FileNotFoundError(path)


def _condition(mode: str) -> dict[str, int]:
    """fsspec's own check for the mode "create" is not atomic."""
    return {"if_revision": 0} if mode == "create" else {}


class NezhaFile(AbstractBufferedFile):
    """An open file. A reader keeps the version that it has opened, and a writer's file appears when it is closed."""

    fs: NezhaFileSystem

    def __init__(self, fs: NezhaFileSystem, path: str, mode: str, *, ttl: Duration | None = None, if_revision: int | None = None, **options: Any) -> None:
        self._if_revision = 0 if mode == "xb" else if_revision
        self._error_at_open = sys.exception()
        if mode == "rb":
            self._file = fs._existing(path)
            if if_revision not in (None, self._file.revision):
                raise Conflict(f"file {path!r} has revision {self._file.revision}, not {if_revision}")
            self._details = _file_info(self._file)
            # fsspec passes these options again after pickling, when the file must still be the same.
            options |= {"size": self._file.size, "if_revision": self._file.revision}
        elif mode in ("wb", "xb"):
            with self._as_file_exists(path):
                self._upload = wait(fs._files().upload(_name(path), self._if_revision, ttl))
        else:
            raise NotImplementedError(f"mode {mode!r}: a file can only be read, or written as a whole")
        super().__init__(fs, path, mode, **options)

    def close(self) -> None:
        """Ends the write. During an exception, the content is probably incomplete, so the old file stays and the exception goes on."""
        # `fsspec.open` and most libraries call this method, and not `__exit__`.
        error = sys.exception()
        if self.closed or self.mode == "rb" or error is None or error is self._error_at_open:
            super().close()
            return
        self.discard()
        super().close()
        error.add_note(f"Nezha has discarded the new content of {self.path!r}, because it was closed during this exception.")
        raise error

    def commit(self) -> None:
        with self._as_file_exists(self.path):
            wait(self._upload.commit())

    def discard(self) -> None:
        self._upload.close()
        self.forced = True

    def _fetch_range(self, start: int, end: int) -> bytes:
        return b"".join(wait(self.fs._files().read(self._file, start, end)))

    def _upload_chunk(self, final: bool = False) -> None:
        try:
            content = memoryview(self.buffer.getvalue())
            for start in range(0, len(content), self.blocksize):
                wait(self._upload.write(content[start : start + self.blocksize]))
        except BaseException:
            # fsspec would send the whole buffer again.
            self._upload.close()
            raise
        if final and self.autocommit:
            self.commit()

    @contextlib.contextmanager
    def _as_file_exists(self, path: str) -> Iterator[None]:
        try:
            yield
        except Conflict:
            if self._if_revision == 0:
                raise FileExistsError(path) from None
            raise
