"""Tests the choice of a node. The first two nodes stand for the client's own region."""

import asyncio
from pathlib import Path

import pytest
from aiohttp import web
from fake_relay import FakeRelay, problem

from heliograph import Client

pytestmark = pytest.mark.usefixtures("bob")

# Less than the timeout of one attempt, so that a client fails a test if it only waits for that.
MOVE_SECONDS = 12


@pytest.mark.parametrize("state", ["silent", "isolated"])
async def test_send_is_repeated_outside_failed_region(
    relay: FakeRelay, alice: Client, state: str
) -> None:
    getattr(relay, state).update(relay.urls[:2])
    async with asyncio.timeout(MOVE_SECONDS):
        await alice.send("bob", "first")
        await alice.send("bob", "second")
    assert relay.nodes("send") == [0, 2, 2]
    assert relay.bodies("send")[0] == relay.bodies("send")[1]


@pytest.mark.parametrize("is_rate_limited", [False, True])
async def test_slow_node_is_not_abandoned(
    relay: FakeRelay, alice: Client, is_rate_limited: bool
) -> None:
    async def respond_late(_: web.Request) -> web.StreamResponse:
        await asyncio.sleep(2)
        return web.json_response({"message_id": "m"})

    relay.faults["send"].append(respond_late)
    relay.faults["status"].append(problem(429, "rate_limited") if is_rate_limited else None)
    await alice.send("bob", "hello")
    assert relay.nodes("send") == [0]
    assert set(relay.nodes("status")) == {0}


async def test_rate_limit_is_no_reason_to_move(relay: FakeRelay, alice: Client) -> None:
    relay.faults["send"].extend([problem(429, "rate_limited")] * 2)
    await alice.send("bob", "hello")
    assert relay.nodes("send") == [0, 0, 0]
    relay.faults["ws"].append(problem(429, "connection_limit"))
    reading = asyncio.create_task(anext(alice.messages()))
    await relay.sockets.get()
    reading.cancel()
    assert relay.nodes("ws") == [0, 0]


async def test_idle_stream_leaves_silent_region(relay: FakeRelay, tmp_path: Path) -> None:
    async with await Client.connect(relay.urls, "bob", tmp_path / "bob", heartbeat=0.5) as bob:
        reading = asyncio.create_task(anext(bob.messages()))
        await relay.sockets.get()
        # The fake's WebSocket library keeps sending Pongs, so only a check ends the connection.
        relay.silent.update(relay.urls[:2])
        async with asyncio.timeout(MOVE_SECONDS):
            await relay.sockets.get()
        reading.cancel()
    assert relay.nodes("ws") == [0, 2]


async def test_client_returns_after_two_good_probes(relay: FakeRelay, tmp_path: Path) -> None:
    async with await Client.connect(relay.urls, "bob", tmp_path / "bob", heartbeat=0.3) as bob:
        relay.faults["send"].append(problem(503, "unavailable"))
        relay.faults["status"].extend([None, problem(503, "unavailable")] * 2)
        await bob.send("alice", "away")
        reading = asyncio.create_task(anext(bob.messages()))
        await relay.sockets.get()
        await relay.sockets.get()
        reading.cancel()
        await bob.send("alice", "back")
    assert relay.nodes("status") == [0] * 6
    assert relay.nodes("ws") == [1, 0]
    assert relay.nodes("send") == [0, 1, 0]
