"""A development cluster in a temporary directory, and the programs that use it."""

import contextlib
import json
import os
import random
import signal
import socket
import subprocess
import time
import urllib.error
import urllib.request
from collections.abc import Callable, Iterator
from pathlib import Path

from json_shapes import Json

NODES = 3
# Most steps take less than a second. The rest is for debug builds on a busy machine.
TIMEOUT_SECONDS = 120
# This range is below the ports of outgoing connections, and no other test uses it.
PORTS = range(10000, 12000, NODES)
# `mesh grant` needs a plan.
MESH_PLANS = '[{ name = "supporter", price = "3.00", messages = 100 }]'


def wait_for(what: str, probe: Callable[[], Json]) -> Json:
    """Returns the first result of `probe` that is true."""
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while not (result := probe()):
        if time.monotonic() > deadline:
            raise TimeoutError(f"timed out waiting for {what}")
        time.sleep(0.2)
    return result


def free_port() -> int:
    """Returns the first of one free port for each node."""
    for first in random.sample(PORTS, 100):
        with contextlib.suppress(OSError), contextlib.ExitStack() as sockets:
            for port in range(first, first + NODES):
                sockets.enter_context(socket.create_server(("127.0.0.1", port)))
            return first
    raise OSError(f"cannot find {NODES} consecutive free ports")


class DevCluster:
    """Runs `heliograph dev`. All programs get `home` as their home and working directory."""

    def __init__(self, binaries: Path, home: Path) -> None:
        self.binaries, self.home = binaries, home
        self.nodes: list[Json] = []

    @contextlib.contextmanager
    def running(self) -> Iterator[None]:
        """Starts the cluster, and stops it at the end of the block."""
        manifest = self.home / "cluster/cluster.json"
        with self.background(
            "dev", "--data-dir", "cluster", "--http-port", str(free_port())
        ) as dev:
            wait_for("the cluster", lambda: manifest.exists() or dev.poll() is not None)
            if not manifest.exists():
                raise OSError(f"the cluster did not start:\n{(self.home / 'dev.log').read_text()}")
            self.nodes = json.loads(manifest.read_text())["nodes"]
            yield

    @contextlib.contextmanager
    def background(self, command: str, *arguments: str) -> Iterator[subprocess.Popen[bytes]]:
        """Runs a command of `heliograph` until the end of the block, with a log in COMMAND.log."""
        with (self.home / f"{command}.log").open("w") as log:
            process = subprocess.Popen(
                [self.binaries / "heliograph", command, *arguments],
                cwd=self.home,
                env={"HOME": str(self.home), "HELIOGRAPH_MESH__PLANS": MESH_PLANS},
                stdin=subprocess.PIPE,
                stdout=log,
                stderr=log,
            )
        with process:
            try:
                yield process
            finally:
                process.terminate()

    def kill(self, node: int) -> None:
        """Kills a node. The cluster does not restart it."""
        os.kill(self.nodes[node - 1]["pid"], signal.SIGKILL)

    def run(self, words: list[str], stdin: str = "") -> subprocess.CompletedProcess[str]:
        """Runs a program, which finds the cluster through its home directory."""
        return subprocess.run(
            [self.binaries / words[0], *words[1:]],
            cwd=self.home,
            env={"HOME": str(self.home)},
            input=stdin,
            capture_output=True,
            text=True,
            timeout=TIMEOUT_SECONDS,
            check=False,
        )

    def request(self, method: str, url: str, token: str = "", body: Json = None) -> Json:
        """Sends an HTTP request, and returns the JSON of a successful response."""
        headers = {"Authorization": f"Bearer {token}"} if token else {}
        data = None if body is None else json.dumps(body).encode()
        if data:
            headers["Content-Type"] = "application/json"
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        request = urllib.request.Request(url, data, headers, method=method)
        try:
            with opener.open(request, timeout=TIMEOUT_SECONDS) as response:
                return json.load(response)
        except urllib.error.HTTPError as error:
            raise OSError(f"{method} {url} failed: {error.read().decode()}") from error

    def openapi_documents(self) -> tuple[Json, Json]:
        """Returns the documents of the client port and the admin port."""
        node, token = self.nodes[0], (self.home / "cluster/admin-token").read_text().strip()
        return (
            self.request("GET", f"{node['http_url']}/openapi.json"),
            self.request("GET", f"{node['admin_url']}/openapi.json", token),
        )
