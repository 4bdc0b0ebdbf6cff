"""Tests TLS and logins against members that check them."""

import pathlib

import fsspec
import pytest

import clusters
import nezha
from e2e.client.python.support import PATIENCE, Members, refused
from e2e.servers import started
from e2e.support import KVCTL, run

pytestmark = pytest.mark.ci


class SecureMembers(Members, clusters.SecureNezha):
    def tls(self, user):
        return nezha.Tls(*self.certificate(f"users/{user}"))

    def kvctl(self, *words):
        ca, cert, key = self.certificate("users/root")
        run(KVCTL, f"--endpoints={','.join(self.urls())}", f"--cacert={ca}", f"--cert={cert}", f"--key={key}", *words)


@pytest.fixture(scope="module")
def secure():
    with started(SecureMembers, 3) as members:
        members.add_user("app", "secret", "app/")
        yield members


@pytest.fixture
def app(secure):
    """A client with the password of a user who may access only one prefix, and with the certificate of root."""
    with nezha.Client(secure.urls(), timeout=PATIENCE, tls=secure.tls("root"), user="app", password="secret") as client:
        yield client


def test_a_certificate_identifies_the_user(secure):
    with nezha.Client(secure.endpoint(0), timeout=PATIENCE, tls=secure.tls("root")) as root:
        root.put("a", "1")
    with nezha.Client(secure.endpoint(0), timeout=PATIENCE, tls=secure.tls("client")) as stranger, pytest.raises(nezha.Refused):
        stranger.get("a")


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_pem_files_from_windows(secure, tmp_path, encoding):
    ca, cert, key = (pathlib.Path(file).read_text().encode(encoding) for file in secure.certificate("users/root"))
    # The CA is the second part of a joined file.
    for name, content in {"ca": cert + ca, "cert": cert, "key": key}.items():
        (tmp_path / name).write_bytes(content)
    with nezha.Client(secure.endpoint(0), timeout=PATIENCE, tls=nezha.Tls(tmp_path / "ca", tmp_path / "cert", tmp_path / "key")) as root:
        root.put("windows", encoding)
        assert root.get("windows") == encoding.encode()


def test_connections_need_tls_and_both_certificates(secure):
    ca, cert, key = secure.certificate("users/root")
    for tls in (None, nezha.Tls(ca), nezha.Tls(cert_file=cert, key_file=key)):
        with nezha.Client(secure.endpoint(0), tls=tls) as client, pytest.raises(nezha.Unavailable):
            client.get("a", timeout=0.5)


def test_a_missing_certificate_file_is_named(secure, tmp_path):
    with nezha.Client(secure.endpoint(0), tls=nezha.Tls(tmp_path / "absent.pem")) as client, pytest.raises(FileNotFoundError, match="absent"):
        client.get("a")


@pytest.mark.parametrize("space", ["", " "])
def test_an_https_endpoint_never_gets_plaintext(cluster, space):
    with nezha.Client(f"{space}https://{cluster.endpoint(0)}") as client, pytest.raises(nezha.Unavailable):
        client.get("a", timeout=0.5)


def test_a_login_has_only_its_own_permissions(app):
    app.put("app/a", "1", ttl=3600)
    for call in (lambda: app.put("a", "1"), lambda: app.batch_get(["app/a", "a"]), app.scan, lambda: app.watch("a")):
        with refused("PERMISSION_DENIED"):
            call()


def test_a_wrong_password_is_refused(secure):
    with nezha.Client(secure.urls(), timeout=PATIENCE, tls=secure.tls("root"), user="app", password="wrong") as client, refused("LOGIN_FAILED"):
        client.get("app/a")


def test_each_kind_of_call_replaces_an_invalid_token(secure, app):
    revision = app.put("app/b", "1")
    calls = [
        lambda: app.get("app/b"),
        lambda: next(app.scan(prefix="app/b")).value,
        lambda: next(app.watch("app/b", start_revision=revision)).value,
        lambda: app.put("app/b", "1") and b"1",
    ]
    for call in calls:
        secure.kvctl("auth", "rotate-key")
        assert call() == b"1"


def test_a_client_logs_in_once_authentication_is_enabled(secure, app):
    secure.kvctl("auth", "disable")
    try:
        app.put("a", "1")
    finally:
        secure.kvctl("auth", "enable")
    with refused("PERMISSION_DENIED"):
        app.put("a", "2")


def test_a_key_that_the_user_may_no_longer_write_does_not_block_other_ttls(secure, app):
    secure.kvctl("role", "grant-permission", "app", "readwrite", "lost")
    app.put("lost", "1", ttl=3600)
    secure.kvctl("role", "revoke-permission", "app", "lost")
    app.put("app/c", "1", ttl=3600)


def test_permission_on_a_prefix_is_enough_for_files(secure):
    files = fsspec.filesystem("nezha", endpoints=secure.urls(), timeout=PATIENCE, tls=secure.tls("root"), user="app", password="secret")
    for _ in range(2):
        files.pipe_file("app/files/a", bytes(3 << 20))
    assert files.find("app/files") == ["app/files/a"] and files.cat_file("app/files/a") == bytes(3 << 20)
    assert files.isdir("app") and files.glob("app/f*/*") == ["app/files/a"]
    files.rm("app/files", recursive=True)
    with refused("PERMISSION_DENIED"):
        files.exists("a")
    with refused("PERMISSION_DENIED"):
        files.pipe_file("a", b"")
