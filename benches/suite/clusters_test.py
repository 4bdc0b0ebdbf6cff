"""Checks the launcher, and the programs that stage.py runs. The tests start no store."""

import pathlib
import socket
import tempfile
import unittest
from unittest import mock

import clusters
import run
import stage
import units


class ClustersTest(unittest.TestCase):
    def test_sizes(self):
        for text, size in {"256": 256, "9B": 9, "64KiB": 65536, "16MiB": 16 << 20, "4GiB": 4 << 30}.items():
            self.assertEqual(units.parse_size(text), size)
        self.assertEqual(units.size_name(65536), "64 KiB")
        self.assertEqual(units.size_name(1500), "1500 B")

    def test_the_leader_is_the_node_that_all_nodes_name(self):
        def statuses(*leaders):
            return {n: {"header": {"member_id": "abc"[n]}, "leader": id} for n, id in enumerate(leaders)}

        cluster = clusters.Cluster("kvd", "nowhere")
        responses = [OSError(), statuses("a", "c", "c"), statuses("b", "b", None), statuses("c", "c", "c")]
        with mock.patch.object(cluster, "statuses", side_effect=responses) as asked:
            self.assertEqual((cluster.leader(), asked.call_count), (2, 4))

    def test_a_node_that_ended_is_named_with_the_end_of_its_log(self):
        with tempfile.TemporaryDirectory() as folder:
            cluster = clusters.Nezha("/bin/sh", folder)
            cluster.command = lambda node: ["sh", "-c", "echo no room; exit 3" if node == 1 else "sleep 60"]
            for node in range(clusters.NODES):
                cluster.execute(node)
            try:
                cluster.processes[1].wait(10)
                with self.assertRaisesRegex(clusters.Exited, r"(?s)nezha: n2 ended\n.*code 3\): no room"):
                    cluster.check_running()
                with self.assertRaises(clusters.Failed):
                    cluster.written()
                cluster.check_running([0, 2])
            finally:
                cluster.stop()

    def test_tree_bytes_counts_allocated_blocks(self):
        with tempfile.TemporaryDirectory() as folder:
            (pathlib.Path(folder) / "a").write_bytes(bytes(100_000))
            self.assertGreaterEqual(clusters.tree_bytes(folder), 100_000)

    def test_free_ports_differ_and_are_not_the_kernels(self):
        ports = clusters.free_ports(6)
        self.assertEqual(len(set(ports)), 6)
        self.assertLess(max(ports), 32768)
        with socket.socket() as taken:
            taken.bind(("127.0.0.1", ports[0]))
            with self.assertRaisesRegex(clusters.Failed, str(ports[0])):
                clusters.free_ports(1, ports[:1])


class Rest(unittest.TestCase):
    """Checks that a measurement starts only when the nodes have finished their background work."""

    def rest(self, used, most=60):
        """Returns the number of samples until the nodes are idle. `used` has their CPU seconds so far."""
        cluster = clusters.Cluster("kvd", "nowhere")
        looks = iter(used)
        cluster.cpu_seconds = lambda: next(looks)
        with mock.patch.object(clusters.time, "sleep"):
            cluster.wait_idle(2, most)
        return len(used) - len(list(looks))

    def test_it_lasts_until_the_nodes_are_idle(self):
        self.assertEqual(self.rest([1.0, 1.5, 2.0, 2.01, 9, 9]), 4)

    def test_it_ends_where_they_never_are(self):
        self.assertEqual(self.rest([1.0, 2.0], most=0), 1)

    def test_cpu_is_read_of_a_process(self):
        before = clusters.cpu_seconds("self")
        for _ in range(1_000_000):
            pass
        self.assertGreaterEqual(clusters.cpu_seconds("self"), before)
        self.assertGreater(clusters.cpu_seconds("self"), 0)


class StageTest(unittest.TestCase):
    def setUp(self):
        folder = tempfile.TemporaryDirectory()
        self.addCleanup(folder.cleanup)
        for name in ("baseline", "ycsb"):
            pathlib.Path(folder.name, name).symlink_to("/bin/sh")
        paths = ["--bin-dir", folder.name, "--work-dir", folder.name, "--etcd", "/b/etcd"]
        self.stage = stage.Stage(run.parse(["paper", "--load-clients=512", *paths]))

    def test_systems_are_created_by_their_names(self):
        command = self.stage.cluster("pasv:paper").command(2)
        self.assertEqual(command[:2], [f"{self.stage.options.bin_dir}/baseline", "--name=n3"])
        self.assertEqual(command[-2:], ["--system=pasv", "--settings=paper"])
        etcd = self.stage.cluster("etcd")
        self.assertEqual((etcd.binary, etcd.driver), ("/b/etcd", "etcd"))
        for system, error in {"": "unknown", "a:b:c": "unknown", "nezha": "kvd not found"}.items():
            with self.assertRaisesRegex(clusters.Failed, error):
                self.stage.cluster(system)

    def test_small_values_are_loaded_by_more_clients(self):
        with mock.patch.object(self.stage, "load", return_value={"ops": 1}) as load:
            for size in (64, 1 << 10, 2 << 10, 4 << 10, 256 << 10):
                self.stage.fill(None, size, 0, 1)
        self.assertEqual([call.args[3] for call in load.call_args_list], [512, 512, 256, 128, 128])

    def test_failures_of_programs_are_reported(self):
        self.assertEqual(self.stage.json("ycsb", ["-c", "echo [1]"]), [1])
        with self.assertRaisesRegex(clusters.Failed, ": 42"):
            self.stage.run("ycsb", ["-c", "echo $((6 * 7)) >&2; exit 3"])
        with self.assertRaisesRegex(clusters.Failed, "timeout"):
            self.stage.run("ycsb", ["-c", "exec sleep 5"], timeout=0.1)
