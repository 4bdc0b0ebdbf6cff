"""Checks that the comparison finds planted differences. One etcd plays Nezha, and receives some requests without a field."""

import unittest

import calls
import compare
import sequences
import servers
import watches


class Forgetful(servers.Etcd):
    """An etcd that does not return deleted keys, and whose watches have no previous values."""

    def send(self, path, body):
        if path == "kv/deleterange":
            body = {name: value for name, value in body.items() if name != "prev_kv"}
        super().send(path, body)

    def open(self, path, requests):
        super().open(path, [{"create_request": request["create_request"] | {"prev_kv": False}} for request in requests])


class CompareTest(unittest.TestCase):
    def test_finds_a_planted_difference(self):
        etcd = servers.find_etcd()
        with servers.start((servers.Etcd, etcd), (Forgetful, etcd)) as pair:
            drawn = sequences.Generator(seed=1)
            found, _ = compare.run_sequence(pair, [drawn.draw() for _ in range(500)], against_itself=True)
            with self.assertRaisesRegex(servers.clusters.Failed, "differs\n  etcd .*prev_kv"):
                watches.compare_watches(pair, drawn, rounds=1)
        self.assertEqual([path for path, _ in found], ["kv/put", "kv/deleterange"])
        self.assertTrue(found[-1][1]["prev_kv"])

    def test_finds_fields_that_no_call_sets(self):
        missing = calls.never_set(calls.KEYS)
        self.assertIn("Compare.version", missing)
        self.assertNotIn("PutRequest.key", missing)


if __name__ == "__main__":
    unittest.main()
