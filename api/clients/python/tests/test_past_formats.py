"""Opens the store that the SDK of format 2 has written. See fixtures/format-2/clients/README.md.

`api/clients/typescript/check-groups` opens its groups, because they need the MLS module.
"""

import asyncio
import json
import os
import shutil
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from fake_relay import FakeRelay

from heliograph import Client, Message, StoreError

FIXTURE = Path(__file__).parents[4] / "fixtures/format-2/clients/python"
EXPECTED = json.loads((FIXTURE / "expected.json").read_text("utf-8"))


@pytest.fixture
def store(relay: FakeRelay, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A copy of the store, at the time of the fixture."""
    store = shutil.copytree(FIXTURE / "store", tmp_path / "store")
    # An entry of the outbox expires a day after its file was written.
    now = EXPECTED["time_ms"] / 1000
    monkeypatch.setattr("time.time", lambda: now)
    for path in store.rglob("*"):
        os.utime(path, (now, now))
    # The API key is sent only to the URL for which it was saved.
    api_key = store / "alice.key.api-key"
    api_key.write_text(api_key.read_text().replace(EXPECTED["url"], relay.urls[0]))
    relay.api_keys.add(EXPECTED["api_key"])
    return store


@pytest.fixture
async def client(relay: FakeRelay, store: Path) -> AsyncIterator[Client]:
    async with await Client.connect(relay.urls[0], "alice", store) as client:
        yield client


async def test_keys_and_contacts_are_kept(relay: FakeRelay, client: Client) -> None:
    assert relay.registrations == 0
    # The last part of a link is the relay's URL.
    assert client.contact.split("/")[:-1] == EXPECTED["contact"].split("/")[:-1]
    contacts = {contact.device_id: contact.link for contact in await client.list_contacts()}
    assert contacts == EXPECTED["contacts"]


async def test_replay_records_hide_acknowledged_entries(relay: FakeRelay, client: Client) -> None:
    reading = asyncio.create_task(anext(client.messages()))
    socket = await relay.sockets.get()
    for frame in [*EXPECTED["acknowledged"], EXPECTED["unread"]]:
        await socket.send_json(frame)
    message = await reading
    assert isinstance(message, Message)
    assert (message.sender, message.text) == ("bob", "Sent after the upgrade")


async def test_unsent_message_keeps_its_envelope(relay: FakeRelay, client: Client) -> None:
    await client.send("bob", "Not accepted yet", message_id="unsent")
    assert [body["content"] for body in relay.bodies("send")] == [EXPECTED["unsent_envelope"]]


async def test_upload_resumes_with_its_id_and_key(
    relay: FakeRelay, client: Client, tmp_path: Path
) -> None:
    file = tmp_path / "list.txt"
    file.write_text("Rope, lamp and tea.")
    await client.send_file("bob", file)
    [chunk] = relay.bodies("chunk")
    assert {name: chunk[name] for name in EXPECTED["unsent_upload"]} == EXPECTED["unsent_upload"]


async def test_store_of_newer_format_is_refused_and_kept(relay: FakeRelay, store: Path) -> None:
    def read_all() -> dict[Path, bytes]:
        return {path: path.read_bytes() for path in store.rglob("*") if path.is_file()}

    (store / "alice.key").write_text("format 40\nsecret\n")
    before = read_all()
    with pytest.raises(StoreError, match="format 40, which a newer release") as raised:
        await Client.connect(relay.urls[0], "alice", store)
    assert raised.value.code == "store_too_new"
    assert read_all() == before
