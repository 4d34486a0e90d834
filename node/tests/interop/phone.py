"""A MOSA client written only from the published specification, with `requests` and `websockets`.

Usage: phone.py GATEWAY_URL CA_FILE OTHER_GATEWAY_URL

Two devices register, exchange messages over WebSocket and REST, and send files. Then two groups of
devices do the same, each attached to one shared connection to a different node.
"""

import asyncio
import base64
import json
import os
import ssl
import sys
import time
import urllib.parse
import uuid

import requests
import websockets
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

gateway, ca_file, other = sys.argv[1].rstrip("/"), sys.argv[2], sys.argv[3].rstrip("/")
# Number of video signaling frames to send.
FRAMES = 50
# All devices of this script share one signing key.
SIGNING_KEY = Ed25519PrivateKey.generate()
PUBLIC_KEY = SIGNING_KEY.public_key().public_bytes_raw()


def call(method, path, key=None, body=None, at=gateway):
    headers = {
        "Content-Type": "application/json",
        "Accept": "application/json",
        "X-MOSA-Timestamp": str(int(time.time())),
    }
    if key:
        headers["Authorization"] = f"Bearer {key}"
    response = requests.request(method, at + path, headers=headers, json=body, verify=ca_file, timeout=20)
    assert response.ok, f"{method} {path}: {response.status_code} {response.text}"
    return response.json()


def register(name):
    device = f"{name}-{uuid.uuid4().hex[:8]}"
    public_key = base64.b64encode(PUBLIC_KEY).decode()
    return device, call("POST", "/api/v1/auth/register", body={"device_id": device, "public_key": public_key})["api_key"]


def delegate(phone, uplink):
    issued = int(time.time() * 1000)
    expires, relay = issued + 3_600_000, urllib.parse.urlsplit(gateway).hostname
    signature = SIGNING_KEY.sign(f"heliograph delegation 1\n{relay}\n{phone}\n{uplink}\n{issued}\n{expires}".encode())
    key, signature = (base64.urlsafe_b64encode(part).decode().rstrip("=") for part in (PUBLIC_KEY, signature))
    return f"hgd1.{issued}.{expires}.{key}.{signature}.{phone}"


async def receive_frame(socket, kind):
    while True:
        frame = json.loads(await asyncio.wait_for(socket.recv(), 20))
        assert frame["type"] != "error", frame
        if frame["type"] == kind:
            return frame


async def connect_uplink(node, tls):
    url = call("GET", "/api/v1/gateway/status", at=node)["capabilities"]["websocket_url"]
    socket = await websockets.connect(url, ssl=tls)
    uplink, key = register("uplink")
    await socket.send(json.dumps({"type": "auth", "token": key}))
    await receive_frame(socket, "auth_success")
    phones = dict(register("phone") for _ in range(2))
    for phone in phones:
        await socket.send(json.dumps({"type": "attach", "token": delegate(phone, uplink)}))
        await receive_frame(socket, "attached")
    return socket, phones


async def check_roaming(tls, home, phone, key):
    """A device attached to two connections receives on the newer one, and on the older one once that fails."""

    def send(name):
        call("POST", "/api/v1/messages/send", key, {"recipient_id": phone, "message_id": name, "content": "b2s="})

    async def wait_for_message(socket, name):
        while (await receive_frame(socket, "message"))["message_id"] != name:
            pass

    send("before")
    await wait_for_message(home, "before")
    url = call("GET", "/api/v1/gateway/status", at=other)["capabilities"]["websocket_url"]
    away = await websockets.connect(url, ssl=tls)
    uplink, away_key = register("uplink")
    await away.send(json.dumps({"type": "auth", "token": away_key}))
    await receive_frame(away, "auth_success")
    await away.send(json.dumps({"type": "attach", "token": delegate(phone, uplink)}))
    # Unacknowledged messages are delivered again on the new connection.
    await wait_for_message(away, "before")
    send("away")
    await wait_for_message(away, "away")
    call("POST", "/api/v1/messages/acknowledge", key, {"message_ids": ["before", "away"]})
    send("back")
    await wait_for_message(away, "back")
    away.transport.abort()
    got = await receive_frame(home, "message")
    assert got["message_id"] == "back", got
    call("POST", "/api/v1/messages/acknowledge", key, {"message_ids": ["back"]})


async def check_attached_devices(tls):
    both = [await connect_uplink(node, tls) for node in (gateway, other)]
    for (local, local_devices), (remote, remote_devices) in (both, both[::-1]):
        for sender, recipient in zip(local_devices, remote_devices):
            sent = {"type": "message", "sender_id": sender, "recipient_id": recipient, "content": "b2s="}
            await local.send(json.dumps(sent))
            got = await receive_frame(remote, "message")
            assert {**got, **sent} == got, got
            await remote.send(json.dumps({"type": "ack", "sender_id": recipient, "message_ids": [got["message_id"]]}))
    # Devices that have exchanged messages may exchange call signaling.
    (local, local_devices), (remote, remote_devices) = both
    ends = {"sender_id": [*local_devices][0], "recipient_id": [*remote_devices][0]}
    for number in range(FRAMES):
        await local.send(json.dumps({"type": "video_signal", **ends, "number": number}))
    assert [(await receive_frame(remote, "video_signal"))["number"] for _ in range(FRAMES)] == [*range(FRAMES)]
    await check_roaming(tls, local, *[*local_devices.items()][0])
    for socket, phones in both:
        await socket.close()
        for phone, key in phones.items():
            for _ in range(100):
                if call("GET", f"/api/v1/messages/receive/{phone}", key) == []:
                    break
                await asyncio.sleep(0.1)
            else:
                raise AssertionError("an acknowledged message is still pending")


async def main():
    status = call("GET", "/api/v1/gateway/status")
    assert status["status"] == "online" and status["capabilities"]["websocket_enabled"], status
    # The configuration has no public URL, so the gateway takes its name from the certificate.
    text = call("GET", "/api/v1/auth/challenge?device_id=alice")["text"]
    assert text.splitlines()[0] == urllib.parse.urlsplit(gateway).hostname, text
    (alice, alices_key), (bob, bobs_key) = register("alice"), register("bob")

    tls = ssl.create_default_context(cafile=ca_file) if gateway.startswith("https") else None
    async with websockets.connect(status["capabilities"]["websocket_url"], ssl=tls) as socket:
        await socket.send(json.dumps({"type": "auth", "token": bobs_key}))
        assert json.loads(await socket.recv())["type"] == "auth_success"
        sent = {"recipient_id": bob, "content": base64.b64encode(b"sealed").decode(), "message_id": "1", "priority": "normal"}
        assert call("POST", "/api/v1/messages/send", alices_key, sent)["success"]
        got = json.loads(await asyncio.wait_for(socket.recv(), 20))
        assert (got["type"], got["sender_id"], got["content"]) == ("message", alice, sent["content"]), got
        await socket.send(json.dumps({"type": "message", "recipient_id": alice, "content": "b2s="}))
        response = []
        for _ in range(100):
            response = call("GET", f"/api/v1/messages/receive/{alice}", alices_key)
            if response:
                break
            await asyncio.sleep(0.1)
    assert [message["content"] for message in response] == ["b2s="], response
    ids = [message["message_id"] for message in response]
    assert call("POST", "/api/v1/messages/acknowledge", alices_key, {"message_ids": ids})["success"]
    assert call("GET", f"/api/v1/messages/receive/{alice}", alices_key) == []

    # Send a photo in one request, and a video in chunks without a recipient. The recipient of the
    # message with the same id receives the video.
    photo, video = os.urandom(300_000), os.urandom(2_500_000)
    encoded = lambda data: base64.b64encode(data).decode()
    file = {"recipient_id": bob, "message_id": "photo", "file_name": "sea.jpg", "mime_type": "image/jpeg"}
    assert call("POST", "/api/v1/files/send", alices_key, {**file, "file_data": encoded(photo)})["success"]
    chunks = [video[at : at + 1_000_000] for at in range(0, len(video), 1_000_000)]
    for index, chunk in enumerate(chunks):
        chunk_fields = {"message_id": "video", "chunk_index": index, "total_chunks": len(chunks)}
        chunk_fields["is_last"] = index == len(chunks) - 1
        assert call("POST", "/api/v1/files/chunk", alices_key, {**chunk_fields, "chunk_data": encoded(chunk)})["success"]
    sent = {"recipient_id": bob, "content": encoded(b"look"), "message_id": "video"}
    assert call("POST", "/api/v1/messages/send", alices_key, sent)["success"]
    files = []
    for _ in range(200):
        files = [one for one in call("GET", f"/api/v1/messages/receive/{bob}", bobs_key) if one["type"] == "file"]
        if len(files) == 2:
            break
        await asyncio.sleep(0.1)
    headers = {"Authorization": f"Bearer {bobs_key}"}
    got = [requests.get(one["url"], headers=headers, verify=ca_file, timeout=20).content for one in files]
    assert sorted(got) == sorted([photo, video]), [len(data) for data in got]
    await check_attached_devices(tls)
    print("passed")


asyncio.run(main())
