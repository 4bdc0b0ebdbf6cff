"""Checks the launcher of clusters. The tests start no store."""

import json
import pathlib
import socket
import tempfile
import unittest
from unittest import mock

import clusters
import common


class ClustersTest(unittest.TestCase):
    def test_sizes(self):
        for text, size in [("256", 256), ("256B", 256), ("64KiB", 65536), ("16MiB", 16 << 20), ("4GiB", 4 << 30)]:
            self.assertEqual(common.parse_size(text), size)
        self.assertEqual(common.size_name(65536), "64 KiB")
        self.assertEqual(common.size_name(1500), "1500 B")

    def test_stores_are_started_by_their_names(self):
        with tempfile.TemporaryDirectory() as folder:
            cluster = clusters.create("baseline:pasv:paper", "/b/baseline", None, folder)
            self.assertEqual((cluster.store, cluster.driver), ("baseline:pasv:paper", "nezha"))
            command = cluster.command(2)
            self.assertEqual(command[:2], ["/b/baseline", "--name=n3"])
            self.assertEqual(command[-2:], ["--system=pasv", "--settings=paper"])
            self.assertEqual(clusters.create("etcd", "/b/etcd", None, folder).driver, "etcd")
            for unknown in ["", "nezhA", "baseline:pasv", "baseline:pasv:paper:fsync"]:
                with self.assertRaises(clusters.Failed):
                    clusters.create(unknown, "/b/baseline", None, folder)

    def test_a_node_that_ended_is_named_with_the_end_of_its_log(self):
        with tempfile.TemporaryDirectory() as folder:
            cluster = clusters.Nezha("/bin/sh", None, folder)
            cluster.command = lambda node: ["/bin/sh", "-c", "echo no room; exit 3" if node == 1 else "sleep 60"]
            for node in range(clusters.NODES):
                cluster.execute(node)
            try:
                cluster.processes[1].wait(10)
                with self.assertRaisesRegex(clusters.Failed, r"nezha: n2 ended\n(.|\n)*exit code 3\): no room"):
                    cluster.check_running()
                with self.assertRaises(clusters.Failed):
                    cluster.written()
                self.assertGreaterEqual(cluster.written_by(0), 0)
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
            with mock.patch.object(clusters, "PORTS", range(ports[0], ports[0] + 1)):
                with self.assertRaisesRegex(clusters.Failed, str(ports[0])):
                    clusters.free_ports(1)

    def test_bench_json_takes_the_last_line_and_reports_failures(self):
        echo = clusters.Bench(["printf", "noise\n%s\n"])
        self.assertEqual(echo.json([json.dumps({"a": 1})], [], 10), {"a": 1})
        failing = clusters.Bench(["sh", "-c", "echo why >&2; exit 3"])
        with self.assertRaisesRegex(clusters.Failed, "why"):
            failing.json([], [], 10)
        slow = clusters.Bench(["sleep"])
        with self.assertRaisesRegex(clusters.Failed, "timeout"):
            slow.json([5], [], 0.1)


if __name__ == "__main__":
    unittest.main()
