import asyncio
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from aiohttp import web
from fake_relay import FakeRelay

from heliograph import Client

# Turns a test that hangs into a failure.
TEST_TIMEOUT_SECONDS = 30


@pytest.fixture
async def relay() -> AsyncIterator[FakeRelay]:
    """A fake cluster with three nodes."""
    relay = FakeRelay()
    app = web.Application(client_max_size=2**21)
    app.router.add_route("*", "/{path:.*}", relay.handle)
    runner = web.AppRunner(app, handler_cancellation=True, shutdown_timeout=0.1)
    await runner.setup()
    for _ in range(3):
        await web.TCPSite(runner, "127.0.0.1", 0).start()
    relay.urls = [f"http://{host}:{port}" for host, port in runner.addresses]
    loop = asyncio.get_running_loop()
    watchdog = loop.call_later(TEST_TIMEOUT_SECONDS, loop.stop)
    yield relay
    watchdog.cancel()
    await runner.cleanup()


@pytest.fixture
async def alice(relay: FakeRelay, tmp_path: Path) -> AsyncIterator[Client]:
    async with await Client.connect(relay.urls, "alice", tmp_path / "alice") as client:
        yield client


@pytest.fixture
async def bob(relay: FakeRelay, alice: Client, tmp_path: Path) -> AsyncIterator[Client]:
    """A second device. Alice and Bob are contacts of each other."""
    async with await Client.connect(relay.urls, "bob", tmp_path / "bob") as client:
        await client.add_contact(alice.contact)
        await alice.add_contact(client.contact)
        yield client
