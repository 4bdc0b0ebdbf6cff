"""A sync of a small group is one write to the device. Needs root; run it with tests/isolate.sh."""

import base64
import os
import re
import urllib.request

import pytest

from cloud.devices import mounted_disk
from clusters import Nezha
from e2e.support import KVD
from results import disk_of
from units import KIB

pytestmark = [pytest.mark.ci, pytest.mark.needs("root", "mkfs.xfs")]


def writes_per_sync(member, disk, puts, value_bytes):
    def syncs():
        with urllib.request.urlopen(f"{member.urls()[0]}/metrics") as response:
            return int(re.search(rb"(?m)^etcd_disk_wal_fsync_duration_seconds_count (\d+)", response.read())[1])

    syncs_before, writes_before = syncs(), disk.writes.value
    for _ in range(puts):
        member.request(0, "/v3/kv/put", {"key": "aw==", "value": base64.b64encode(os.urandom(value_bytes)).decode()})
    ratio = (disk.writes.value - writes_before) / (syncs() - syncs_before)
    print(f"{puts} puts of {value_bytes} bytes: {ratio:.2f} writes per sync")
    return ratio


@pytest.mark.parametrize("file_system", ["ext4", "xfs"])
def test_a_small_sync_is_one_write(scratch, file_system):
    folder = scratch / "disk"
    with mounted_disk(folder, file_system) as disk:
        assert disk_of(folder).endswith(f"{file_system} with a journal")
        member = Nezha(KVD, scratch / "cluster", 1)
        member.data_dir = lambda _node: folder / "data"
        with member:
            # Long values are not prepared, so each sync also writes the journal.
            assert writes_per_sync(member, disk, 100, 16 * KIB) > 1.8
            # The writer needs some groups to notice the change.
            writes_per_sync(member, disk, 100, 256)
            # The rest is for the zeros, and for the periodic writes of the file system.
            assert 0.9 < writes_per_sync(member, disk, 1000, 256) < 1.25
