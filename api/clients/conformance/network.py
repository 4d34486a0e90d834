"""A proxy between one device and the nodes, which records requests and injects faults."""

import asyncio
import contextlib
import json
import math
import time
from dataclasses import dataclass, field

# Small enough that a byte limit stops a download close to that limit.
READ_BYTES = 64 * 1024


@dataclass
class Request:
    """An HTTP request that the device sent. A hook sets `fault` or `response` to disturb it."""

    node: int
    path: str
    headers: dict[str, str]
    body: bytes
    time: float = field(default_factory=time.monotonic)
    # "lose response" closes the connection when the node responds. "hold response" keeps it open
    # until the node closes it. With "stall", the request never reaches the node.
    fault: str | None = None
    # A response that the proxy sends instead of forwarding the request.
    response: bytes | None = None
    # A path that the node gets instead of `path`.
    forged_path: str | None = None

    def respond(self, status, body, headers=""):
        is_json = isinstance(body, dict)
        data = (json.dumps(body) if is_json else body).encode()
        self.response = (
            f"HTTP/1.1 {status} Injected\r\nContent-Length: {len(data)}\r\nConnection: close\r\n"
            f"Content-Type: {'application/json' if is_json else 'text/html'}\r\n{headers}\r\n"
        ).encode() + data


@dataclass(eq=False)
class Connection:
    node: int
    device_writer: asyncio.StreamWriter
    request: Request | None = None
    is_websocket: bool = False
    # A frozen connection stays open and discards everything, like one to a node without power.
    is_frozen: bool = False

    def send_frame(self, frame):
        """Sends a JSON frame of less than 64 KiB to the device, in the name of the node."""
        payload = json.dumps(frame).encode()
        length = bytes([len(payload)]) if len(payload) < 126 else b"\x7e" + len(payload).to_bytes(2)
        self.device_writer.write(b"\x81" + length + payload)

    def close_websocket(self, frames, code):
        """Sends JSON frames and a close frame to the device, in the name of the node."""
        for frame in frames:
            self.send_frame(frame)
        self.device_writer.write(bytes([0x88, 2]) + code.to_bytes(2))
        self.device_writer.close()


class Network:
    """Listens on one port for each node."""

    def __init__(self):
        self.urls = []
        self.requests = []
        self.connections = set()
        self.hook = lambda request: None
        # If set, connections to all other nodes are closed at once.
        self.only_node = None
        self._silent_nodes = set()
        self.api_key = None
        self.downloaded = 0
        # The numbers of downloaded file bytes at which a connection is closed or frozen, once.
        self.cut_download_at = self.freeze_download_at = math.inf
        self._servers, self._tasks = [], set()

    async def start(self, node_ports):
        for node, port in enumerate(node_ports):

            def accept(reader, writer, node=node, port=port):
                self._tasks.add(asyncio.create_task(self._serve(node, port, reader, writer)))

            server = await asyncio.start_server(accept, "127.0.0.1", 0)
            self._servers.append(server)
            self.urls.append(f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}")

    def stop(self):
        for server in self._servers:
            server.close()
        for task in self._tasks:
            task.cancel()

    def silence(self, nodes):
        """Freezes the open and the future connections to `nodes`. All other nodes recover."""
        self._silent_nodes = nodes
        for connection in self.connections:
            if connection.node in nodes:
                connection.is_frozen = True
            elif connection.is_frozen:
                connection.device_writer.close()

    def requests_to(self, path):
        return [request for request in self.requests if request.path.endswith(path)]

    def websockets(self):
        return [connection for connection in self.connections if connection.is_websocket]

    async def _serve(self, node, port, reader, writer):
        with contextlib.closing(writer), contextlib.suppress(OSError):
            if self.only_node not in (None, node):
                return
            node_reader, node_writer = await asyncio.open_connection("127.0.0.1", port)
            connection = Connection(node, writer, is_frozen=node in self._silent_nodes)
            self.connections.add(connection)
            directions = [
                asyncio.create_task(self._to_node(connection, reader, node_writer)),
                asyncio.create_task(self._to_device(connection, node_reader)),
            ]
            try:
                await asyncio.wait(directions, return_when=asyncio.FIRST_COMPLETED)
            finally:
                self.connections.discard(connection)
                node_writer.close()
                for direction in directions:
                    direction.cancel()

    async def _to_node(self, connection, reader, node_writer):
        with contextlib.suppress(OSError, asyncio.IncompleteReadError):
            while not connection.is_websocket:
                request, raw = await read_request(connection.node, reader)
                self.requests.append(request)
                if "authorization" in request.headers:
                    self.api_key = request.headers["authorization"].split()[-1]
                # If the hook freezes the connection, this request still reaches the node.
                is_lost = connection.is_frozen
                self.hook(request)
                if request.response:
                    connection.device_writer.write(request.response)
                    return
                connection.request = request
                connection.is_websocket = "upgrade" in request.headers
                if request.forged_path:
                    raw = raw.replace(request.path.encode(), request.forged_path.encode(), 1)
                if request.fault != "stall" and not is_lost:
                    node_writer.write(raw)
            while data := await reader.read(READ_BYTES):
                if not connection.is_frozen:
                    node_writer.write(data)

    async def _to_device(self, connection, node_reader):
        with contextlib.suppress(OSError):
            while data := await node_reader.read(READ_BYTES):
                request = connection.request
                if request is None or request.fault == "lose response":
                    return
                if request.fault == "hold response" or connection.is_frozen:
                    continue
                connection.device_writer.write(data)
                await connection.device_writer.drain()
                if "/files/" in request.path and not request.body:
                    self.downloaded += len(data)
                    if self.downloaded >= self.cut_download_at:
                        self.cut_download_at = math.inf
                        return
                    if self.downloaded >= self.freeze_download_at:
                        self.freeze_download_at = math.inf
                        connection.is_frozen = True


async def read_request(node, reader):
    """Returns the next HTTP/1.1 request, and its bytes as they were sent."""
    head = await reader.readuntil(b"\r\n\r\n")
    first_line, *lines = head.decode("latin-1").strip().split("\r\n")
    headers = {name.lower(): value.strip() for name, _, value in (x.partition(":") for x in lines)}
    body = raw = await reader.readexactly(int(headers.get("content-length", 0)))
    while "transfer-encoding" in headers:
        size_line = await reader.readuntil(b"\r\n")
        chunk = await reader.readexactly(int(size_line, 16) + 2)
        body, raw = body + chunk[:-2], raw + size_line + chunk
        if len(chunk) == 2:
            break
    return Request(node, first_line.split()[1].partition("?")[0], headers, body), head + raw
