import asyncio
import time
from pathlib import Path

import pytest
from fake_relay import FakeRelay, Fault, disconnect, hang, page, problem

from heliograph import Client, ContactError, DeadlineError, HeliographError, RelayError, _relay

pytestmark = pytest.mark.usefixtures("bob")


@pytest.mark.parametrize(
    "fault", [disconnect, hang, page(502), page(200), problem(503, "unavailable")]
)
async def test_failed_send_repeats_same_bytes_on_next_node(
    relay: FakeRelay, alice: Client, fault: Fault, monkeypatch: pytest.MonkeyPatch
) -> None:
    if fault is hang:
        monkeypatch.setattr(_relay, "ATTEMPT_SECONDS", 1.0)
    relay.faults["send"].append(fault)
    message_id = await alice.send("bob", "hello")
    first, second = relay.bodies("send")
    assert first == second
    assert first["message_id"] == message_id
    await alice.send("bob", "again")
    assert relay.nodes("send") == [0, 1, 1]


async def test_largest_message_is_sent_without_warning(relay: FakeRelay, alice: Client) -> None:
    await alice.send("bob", bytes(1024 * 1024 - 124))
    assert relay.nodes("send") == [0]


async def test_retry_after_is_respected(relay: FakeRelay, alice: Client) -> None:
    relay.faults["send"].append(problem(429, "rate_limited", retry_after=1))
    started = time.monotonic()
    await alice.send("bob", "hello")
    assert time.monotonic() - started >= 1


async def test_send_after_deadline_can_be_repeated_identically(
    relay: FakeRelay, alice: Client
) -> None:
    relay.faults["send"].append(problem(429, "mailbox_full", retry_after=3600))
    with pytest.raises(DeadlineError) as raised:
        await alice.send("bob", "hello")
    assert raised.value.code == "mailbox_full"
    await alice.send("bob", "hello", message_id=raised.value.message_id)
    first, second = relay.bodies("send")
    assert first == second


async def test_deadline_interrupts_hanging_request(relay: FakeRelay, tmp_path: Path) -> None:
    relay.faults["policy"].append(hang)
    async with asyncio.timeout(_relay.ATTEMPT_SECONDS / 2):
        with pytest.raises(DeadlineError, match="timed out"):
            await Client.connect(relay.urls, "alice", tmp_path / "alice", timeout=0.2)


@pytest.mark.parametrize(("status", "code"), [(403, "not_accepted"), (401, "timestamp_skewed")])
async def test_permanent_error_is_not_retried(
    relay: FakeRelay, alice: Client, status: int, code: str
) -> None:
    relay.faults["send"].append(problem(status, code))
    with pytest.raises(RelayError) as raised:
        await alice.send("bob", "hello")
    assert (raised.value.status, raised.value.code) == (status, code)


async def test_concurrent_sends_with_revoked_key_register_once(
    relay: FakeRelay, alice: Client
) -> None:
    relay.api_keys.clear()
    relay.registrations = 10
    await asyncio.gather(*(alice.send("bob", "hello") for _ in range(50)))
    assert relay.registrations == 11


async def test_rejected_new_api_key_fails(relay: FakeRelay, alice: Client) -> None:
    relay.faults["send"].extend([problem(401, "token_invalid")] * 2)
    with pytest.raises(RelayError, match="token_invalid"):
        await alice.send("bob", "hello")


async def test_restart_reuses_api_key(relay: FakeRelay, tmp_path: Path) -> None:
    registrations = relay.registrations
    async with await Client.connect(relay.urls, "alice", tmp_path / "alice") as restarted:
        await restarted.send("bob", "hello")
    assert relay.registrations == registrations


async def test_challenge_of_another_relay_is_not_signed(relay: FakeRelay, tmp_path: Path) -> None:
    relay.name = "other.example"
    relay.requests.clear()
    with pytest.raises(HeliographError, match="impersonating"):
        await Client.connect(relay.urls, "carol", tmp_path)
    assert not relay.requests["register"]
    await (await Client.connect(relay.urls, "carol", tmp_path, gateway_name=relay.name)).close()


async def test_nothing_is_sent_to_a_stranger(relay: FakeRelay, alice: Client) -> None:
    with pytest.raises(ContactError, match="not a contact"):
        await alice.send("carol", "hello")
    assert not relay.requests["send"]


async def test_closing_fails_unfinished_send(relay: FakeRelay, alice: Client) -> None:
    relay.faults["send"].append(hang)
    sending = asyncio.create_task(alice.send("bob", "hello"))
    while not relay.requests["send"]:  # noqa: ASYNC110
        await asyncio.sleep(0.01)
    await alice.close()
    with pytest.raises(HeliographError, match="closed"):
        await sending


@pytest.mark.parametrize("urls", [[], "localhost:8080", "ws://a", "http://", "http://a:port"])
async def test_invalid_url_is_rejected(urls: str | list[str], tmp_path: Path) -> None:
    with pytest.raises(ValueError, match=r"URL|[Pp]ort"):
        await Client.connect(urls, "alice", tmp_path)
