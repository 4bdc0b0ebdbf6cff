"""Tests fork, pickle, Ctrl-C, gevent and the interpreter's exit, mostly with programs of their own."""

import contextlib
import multiprocessing
import operator
import os
import signal
import socket
import sys
import textwrap
import threading

import pytest

import nezha
from clusters import wait_for
from e2e.client.python.support import PATIENCE
from e2e.support import TIMEOUT, run

pytestmark = [pytest.mark.ci, pytest.mark.usefixtures("kv")]


def program(cluster, text):
    """Returns the command for a program with the client `kv`."""
    return sys.executable, "-c", f"import nezha, os, sys\nkv = nezha.Client({cluster.endpoints()}, timeout={PATIENCE})\n{textwrap.dedent(text)}"


def test_a_child_and_its_parent_go_on_with_one_client(cluster):
    text = """
        def sockets():
            links = [f"/proc/self/fd/{name}" for name in os.listdir("/proc/self/fd")]
            tcp = {f"socket:[{line.split()[9]}]" for line in open("/proc/net/tcp")}
            return {os.readlink(link) for link in links if os.path.exists(link)} & tcp

        with kv.watch(prefix="key/") as watch, kv.lock("lock") as lock:
            assert sockets()
            if os.fork() == 0:
                assert not sockets() and not lock.is_held
                kv.put("key/child", "")
                try:
                    next(watch)
                except nezha.Error as error:
                    print(error)
                # This leaves the block, and drops all that the child has inherited.
                sys.exit()
            assert os.wait()[1] == 0
            kv.put("key/parent", "")
            print(next(watch).key, next(watch).key, lock.is_held and kv.get(lock.key))
    """
    printed = run(*program(cluster, text)).stdout.splitlines()
    assert printed == ["the watch was started before a fork, and belongs to the parent process", "b'key/child' b'key/parent' b''"]


def test_forks_in_the_middle_of_other_threads_calls(cluster):
    text = """
        import threading

        def write():
            while True:
                kv.put("busy", "")

        for _ in range(3):
            threading.Thread(target=write, daemon=True).start()
        for number in range(30):
            if os.fork() == 0:
                kv.put(f"child/{number}", "")
                os._exit(0)
            assert os.wait()[1] == 0
        print(len(list(kv.scan(prefix="child/"))))
    """
    assert run(*program(cluster, text)).stdout == "30\n"


def test_a_pickled_client_works_in_another_process(kv):
    kv.put("a", "1")
    with multiprocessing.get_context("spawn").Pool(1) as pool:
        assert pool.map(operator.methodcaller("get", "a"), [kv]) == [b"1"]


@pytest.mark.parametrize("call", ["next(kv.watch('a'))", "nezha.Client(sys.argv[1], timeout=600).put('a', '')", "kv.lock('lock').__enter__()"])
def test_ctrl_c_interrupts_a_call(kv, cluster, call):
    text = f"""
        import signal, threading
        signal.signal(signal.SIGINT, signal.default_int_handler)
        threading.Timer(0.3, os.kill, [os.getpid(), signal.SIGINT]).start()
        {call}
    """
    with socket.create_server(("127.0.0.1", 0)) as silent, kv.lock("lock"):
        endpoint = f"127.0.0.1:{silent.getsockname()[1]}"
        done = run(*program(cluster, text), endpoint, check=False, timeout=TIMEOUT)
    assert done.returncode == -signal.SIGINT and "KeyboardInterrupt" in done.stderr


def test_a_call_lets_other_threads_run(kv):
    with kv.watch("a") as watch:
        writer = threading.Timer(0.1, kv.put, ["a", "1"])
        writer.start()
        assert next(watch).value == b"1"
        writer.join()


def test_a_call_lets_other_greenlets_run(cluster):
    text = """
        import gevent.monkey
        gevent.monkey.patch_all()
        watch = kv.watch("a")
        gevent.spawn_later(0.1, kv.put, "a", "1")
        print(next(watch).value, [row.key for row in kv.scan()])
    """
    assert run(*program(cluster, text), timeout=TIMEOUT).stdout == "b'1' [b'a']\n"


def test_the_interpreter_exits_cleanly_with_calls_and_streams_open(cluster):
    text = """
        import asyncio, threading

        def read():
            while True:
                kv.get("a")

        async def follow():
            await anext(await nezha.AsyncClient(sys.argv[1]).watch("b"))

        kv.batch_write(dict.fromkeys("abcdefgh", bytes(1 << 20)))
        scan, watch = kv.scan(), kv.watch("b")
        for work in (read, lambda: next(watch), lambda: asyncio.run(follow())):
            threading.Thread(target=work, daemon=True).start()
        kv.put("c", "")
    """
    assert run(*program(cluster, text), cluster.endpoint(0), timeout=TIMEOUT).stderr == ""


def test_a_closed_or_dropped_client_leaves_no_thread_and_no_descriptor(cluster):
    def resources():
        return {(kind, name) for kind in ("task", "fd") for name in os.listdir(f"/proc/self/{kind}")}

    nezha.Client(cluster.endpoints()).get("a")
    before = resources()
    with contextlib.closing(nezha.Client(cluster.endpoints())) as closed:
        watch = closed.watch("a")
    nezha.Client(cluster.endpoints()).get("a")
    watch.close()
    wait_for("the end of the clients", lambda: len(resources()) <= len(before))
