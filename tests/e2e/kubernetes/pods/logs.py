"""The logs of all containers, including those of deleted pods."""

import contextlib
import os
import pathlib
import re
import threading
import time

LIVE, KEPT = pathlib.Path("/var/log/pods"), pathlib.Path("/var/log/kept")
MEMBER_CHANGE = re.compile(r"member (added|promoted|removed)\b.*?\b(?:name|member)=\"?nezha-(\d+)")


class PodLogs:
    """Keeps a hard link to each log file, because the kubelet deletes the files of a pod with the pod."""

    def __init__(self):
        KEPT.mkdir()
        threading.Thread(target=self.keep_files, daemon=True).start()

    def keep_files(self):
        while True:
            # The paths are NAMESPACE_POD_UID/CONTAINER/RESTARTS.log.
            with contextlib.suppress(FileNotFoundError):
                for path in LIVE.glob("*/*/*.log"):
                    with contextlib.suppress(FileExistsError):
                        os.link(path, KEPT / f"{path.parts[-3]}_{path.name}")
            time.sleep(0.2)

    def lines(self, uid=""):
        """Returns the lines of one pod or of all pods in the order of time, each with the name of its pod."""
        lines = []
        for path in KEPT.glob(f"*{uid}_*.log"):
            for line in path.read_text(errors="replace").splitlines():
                # The fields are time, stream, flags and text.
                fields = line.split(" ", 3)
                lines.append((fields[0], f"{path.name.split('_')[1]}: {fields[-1]}"))
        return [text for _, text in sorted(lines, key=lambda line: line[0])]

    def member_changes(self):
        """Returns the changes that the leaders have logged, such as `added 3`, `promoted 3` and `removed 4`."""
        return [" ".join(found.groups()) for line in self.lines() if (found := MEMBER_CHANGE.search(line))]
