"""Runs the pollux program, which verifies the cluster's certificate by the key, and finds a node that has a quorum."""

from __future__ import annotations

import json
import os
import subprocess
from typing import Any

# As in `pollux exit-codes`.
NOT_FOUND = 3
CONFLICT = 4


class PolluxError(Exception):
    def __init__(self, message: str, exit_code: int | None = None) -> None:
        super().__init__(message)
        self.exit_code = exit_code


class Pollux:
    def __init__(self, executable: str, cluster: list[str] | None, key: str | None) -> None:
        self.executable = executable
        self.environment = dict(os.environ)
        if cluster:
            self.environment["POLLUX_CLUSTER"] = ",".join(cluster)
        if key:
            self.environment["POLLUX_KEY"] = key

    def run(self, *arguments: str, text: str = "") -> Any:
        """Returns the command's JSON output."""
        command = [self.executable, "--output", "json", *arguments]
        try:
            done = subprocess.run(
                command, input=text, env=self.environment, capture_output=True, encoding="utf-8", check=False
            )
        except OSError as error:
            raise PolluxError(f"cannot run {self.executable}: {error}; install Pollux, or set `executable`") from error
        if done.returncode != 0:
            raise PolluxError(describe_failure(done.stderr), done.returncode)
        return json.loads(done.stdout) if done.stdout.strip() else None

    def find(self, kind: str, name: str) -> Any:
        """Returns a VM, a volume or an image; None if it does not exist."""
        try:
            return self.run(kind, "show", "--", name)
        except PolluxError as error:
            if error.exit_code == NOT_FOUND:
                return None
            raise


def describe_failure(stderr: str) -> str:
    try:
        error = json.loads(stderr[stderr.index("{") :])
        return "; ".join(filter(None, [error["error"], error.get("todo")]))
    except (ValueError, KeyError):
        return stderr.strip()
