"""A client written from nothing but the published document, with `requests` and `websockets`.

phone.py GATEWAY ROOTS OTHER: two phones register, talk over WebSocket and REST, acknowledge, and send files; then two
villages do, each behind one connection, to GATEWAY and to OTHER. Prints "they talked".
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

gateway, roots, other = sys.argv[1].rstrip("/"), sys.argv[2], sys.argv[3].rstrip("/")
# Of a call, in each direction.
FRAMES = 50


def call(method, path, key=None, body=None, at=gateway):
    headers = {
        "Content-Type": "application/json",
        "Accept": "application/json",
        "X-MOSA-Timestamp": str(int(time.time())),
    }
    if key:
        headers["Authorization"] = f"Bearer {key}"
    answer = requests.request(method, at + path, headers=headers, json=body, verify=roots, timeout=20)
    assert answer.ok, f"{method} {path}: {answer.status_code} {answer.text}"
    return answer.json()


def register(name):
    device = f"{name}-{uuid.uuid4().hex[:8]}"
    public_key = base64.b64encode(os.urandom(32)).decode()
    return device, call("POST", "/api/v1/auth/register", body={"device_id": device, "public_key": public_key})["api_key"]


async def hear(socket, kind):
    while True:
        frame = json.loads(await asyncio.wait_for(socket.recv(), 20))
        assert frame["type"] != "error", frame
        if frame["type"] == kind:
            return frame


async def connect_village(node, tls):
    url = call("GET", "/api/v1/gateway/status", at=node)["capabilities"]["websocket_url"]
    socket = await websockets.connect(url, ssl=tls)
    await socket.send(json.dumps({"type": "auth", "token": register("village")[1]}))
    await hear(socket, "auth_success")
    phones = dict(register("phone") for _ in range(2))
    for key in phones.values():
        await socket.send(json.dumps({"type": "attach", "token": key}))
        await hear(socket, "attached")
    return socket, phones


async def wander(tls, uplinks_key, home, phone, key):
    """A phone that is attached at two places gets a message at the newer one, and at the other when that fails."""

    def send(name):
        call("POST", "/api/v1/messages/send", key, {"recipient_id": phone, "message_id": name, "content": "b2s="})

    async def comes(socket, name):
        while (await hear(socket, "message"))["message_id"] != name:
            pass

    send("before")
    await comes(home, "before")
    url = call("GET", "/api/v1/gateway/status", at=other)["capabilities"]["websocket_url"]
    away = await websockets.connect(url, ssl=tls)
    await away.send(json.dumps({"type": "auth", "token": uplinks_key}))
    await hear(away, "auth_success")
    await away.send(json.dumps({"type": "attach", "token": key}))
    # What was not acknowledged follows it.
    await comes(away, "before")
    send("away")
    await comes(away, "away")
    call("POST", "/api/v1/messages/acknowledge", key, {"message_ids": ["before", "away"]})
    send("back")
    await comes(away, "back")
    away.transport.abort()
    got = await hear(home, "message")
    assert got["message_id"] == "back", got
    call("POST", "/api/v1/messages/acknowledge", key, {"message_ids": ["back"]})


async def villages(tls, third_key):
    both = [await connect_village(node, tls) for node in (gateway, other)]
    for (here, ours), (there, theirs) in (both, both[::-1]):
        for sender, recipient in zip(ours, theirs):
            sent = {"type": "message", "sender_id": sender, "recipient_id": recipient, "content": "b2s="}
            await here.send(json.dumps(sent))
            got = await hear(there, "message")
            assert {**got, **sent} == got, got
            await there.send(json.dumps({"type": "ack", "sender_id": recipient, "message_ids": [got["message_id"]]}))
    # Who has written to each other may call.
    (here, ours), (there, theirs) = both
    ends = {"sender_id": [*ours][0], "recipient_id": [*theirs][0]}
    for number in range(FRAMES):
        await here.send(json.dumps({"type": "video_signal", **ends, "number": number}))
    assert [(await hear(there, "video_signal"))["number"] for _ in range(FRAMES)] == [*range(FRAMES)]
    await wander(tls, third_key, here, *[*ours.items()][0])
    for socket, phones in both:
        await socket.close()
        for phone, key in phones.items():
            for _ in range(100):
                if call("GET", f"/api/v1/messages/receive/{phone}", key) == []:
                    break
                await asyncio.sleep(0.1)
            else:
                raise AssertionError("it was acknowledged")


async def main():
    status = call("GET", "/api/v1/gateway/status")
    assert status["status"] == "online" and status["capabilities"]["websocket_enabled"], status
    # The guide's configuration has no public address: the certificate tells the gateway its name.
    text = call("GET", "/api/v1/auth/challenge?device_id=alice")["text"]
    assert text.splitlines()[0] == urllib.parse.urlsplit(gateway).hostname, text
    (alice, alices_key), (bob, bobs_key) = register("alice"), register("bob")

    tls = ssl.create_default_context(cafile=roots) if gateway.startswith("https") else None
    async with websockets.connect(status["capabilities"]["websocket_url"], ssl=tls) as socket:
        await socket.send(json.dumps({"type": "auth", "token": bobs_key}))
        assert json.loads(await socket.recv())["type"] == "auth_success"
        sent = {"recipient_id": bob, "content": base64.b64encode(b"sealed").decode(), "message_id": "1", "priority": "normal"}
        assert call("POST", "/api/v1/messages/send", alices_key, sent)["success"]
        got = json.loads(await asyncio.wait_for(socket.recv(), 20))
        assert (got["type"], got["sender_id"], got["content"]) == ("message", alice, sent["content"]), got
        await socket.send(json.dumps({"type": "message", "recipient_id": alice, "content": "b2s="}))
        answer = []
        for _ in range(100):
            answer = call("GET", f"/api/v1/messages/receive/{alice}", alices_key)
            if answer:
                break
            await asyncio.sleep(0.1)
    assert [message["content"] for message in answer] == ["b2s="], answer
    ids = [message["message_id"] for message in answer]
    assert call("POST", "/api/v1/messages/acknowledge", alices_key, {"message_ids": ids})["success"]
    assert call("GET", f"/api/v1/messages/receive/{alice}", alices_key) == []

    # A photo at once, and a video in chunks that name nobody: who gets the message gets the file.
    photo, video = os.urandom(300_000), os.urandom(2_500_000)
    encoded = lambda data: base64.b64encode(data).decode()
    file = {"recipient_id": bob, "message_id": "photo", "file_name": "sea.jpg", "mime_type": "image/jpeg"}
    assert call("POST", "/api/v1/files/send", alices_key, {**file, "file_data": encoded(photo)})["success"]
    chunks = [video[at : at + 1_000_000] for at in range(0, len(video), 1_000_000)]
    for index, chunk in enumerate(chunks):
        place = {"message_id": "video", "chunk_index": index, "total_chunks": len(chunks)}
        place["is_last"] = index == len(chunks) - 1
        assert call("POST", "/api/v1/files/chunk", alices_key, {**place, "chunk_data": encoded(chunk)})["success"]
    sent = {"recipient_id": bob, "content": encoded(b"look"), "message_id": "video"}
    assert call("POST", "/api/v1/messages/send", alices_key, sent)["success"]
    files = []
    for _ in range(200):
        files = [one for one in call("GET", f"/api/v1/messages/receive/{bob}", bobs_key) if one["type"] == "file"]
        if len(files) == 2:
            break
        await asyncio.sleep(0.1)
    headers = {"Authorization": f"Bearer {bobs_key}"}
    got = [requests.get(one["url"], headers=headers, verify=roots, timeout=20).content for one in files]
    assert sorted(got) == sorted([photo, video]), [len(data) for data in got]
    await villages(tls, alices_key)
    print("they talked")


asyncio.run(main())
