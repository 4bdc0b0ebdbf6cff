"""Fixed calls about users and roles. Each call has the token of the last successful login."""

import json


def auth(path, **body):
    """Returns a call with its body as text, because `name` is not of type bytes here. Keys are in base64."""
    return f"auth/{path}", json.dumps(body)


def login(name, password="password"):
    return auth("authenticate", name=name, password=password)


def grant(role="app", **permission):
    return auth("role/grant", name=role, perm=permission)


A, B, C, W = "YQ==", "Yg==", "Yw==", "dw=="
READ = ("kv/range", {"key": "a"})
WATCH_FROM_KEY = {"create_request": {"key": "a", "range_end": "\0"}}

AUTH = [
    ("no users", auth("status")),
    ("authentication is off", login("root")),
    ("no root", auth("enable")),
    *((name, auth("user/add", name=name, password="password")) for name in ("root", "app", "app", "")),
    ("no password", auth("user/add", name="device", options={"no_password": True})),
    ("root lacks its role", auth("enable")),
    *((name, auth("role/add", name=name)) for name in ("root", "app", "app", "")),
    *((name, auth("user/grant", user=name, role=name)) for name in ("root", "app", "app", "device", "none")),
    ("range", grant(permType="READ", key=A, range_end=B)),
    ("same range", grant(permType="READWRITE", key=A, range_end=B)),
    ("adjacent range", grant(permType="READ", key=B, range_end=C)),
    ("one key", grant(permType="WRITE", key=W)),
    ("inverted range", grant(key=B, range_end=A)),
    ("no key", grant()),
    ("no permission", auth("role/grant", name="app")),
    ("unknown role", grant("none", key=A)),
    ("not granted", auth("role/revoke", role="app", key=A)),
    ("not granted", auth("user/revoke", name="app", role="root")),
    *((name, auth("role/get", role=name)) for name in ("root", "app", "none")),
    *(("unknown user", auth(f"user/{path}", name="none")) for path in ("get", "delete", "changepw")),
    *(("all", auth(path)) for path in ("user/list", "role/list", "enable")),
    ("no user", READ),
    ("no user", auth("user/list")),
    ("no user", auth("status")),
    ("open without a user", ("cluster/member/list", {})),
    ("open without a user", ("lease/leases", {})),
    ("wrong password", login("app", "wrong")),
    ("unknown user", login("none")),
    ("user without a password", login("device")),
    ("app", login("app")),
    ("two permissions", ("kv/range", {"key": "a", "range_end": "c"})),
    ("beyond the permissions", ("kv/range", {"key": "a", "range_end": "d"})),
    ("allowed", ("kv/put", {"key": "w"})),
    ("only readable", ("kv/put", {"key": "b"})),
    *(("not readable", (path, {"key": "w", "prev_kv": True})) for path in ("kv/put", "kv/deleterange")),
    ("not readable", ("kv/txn", {"compare": [{"key": "w"}]})),
    # These calls change nothing in etcd, so that both servers keep the same state.
    ("unchecked", ("kv/txn", {"success": [{"request_txn": {"success": [{"request_range": {"key": "w"}}]}}]})),
    ("unchecked", ("kv/txn", {"failure": [{"request_put": {"key": "w", "prev_kv": True}}]})),
    ("unchecked", ("kv/compaction", {"revision": "now+9"})),
    ("two watches", ("open", ("watch", [{"create_request": {"key": "w"}}, WATCH_FROM_KEY]))),
    ("not readable", ("next", "watch")),
    ("all keys from a readable one", ("next", "watch")),
    ("two watches", ("close", "watch")),
    *((f"{name} as app", auth("user/get", name=name)) for name in ("app", "root", "none")),
    *((f"{name} as app", auth("role/get", role=name)) for name in ("app", "root")),
    *(("as app", auth(path)) for path in ("user/list", "disable")),
    ("root", login("root")),
    ("root", auth("user/delete", name="root")),
    ("root", auth("user/revoke", name="root", role="root")),
    ("root", auth("role/delete", role="root")),
    ("granted", auth("role/revoke", role="app", key=W)),
    ("granted", auth("role/delete", role="app")),
    ("deleted role", auth("user/get", name="app")),
    ("app", auth("user/delete", name="app")),
    ("root", auth("user/changepw", name="root", password="another one")),
    ("old token", READ),
    ("new password", login("root", "another one")),
    *(("as root", auth(path)) for path in ("status", "disable")),
    ("ignored token", READ),
]
