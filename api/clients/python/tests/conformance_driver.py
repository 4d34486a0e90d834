"""Lets the conformance suite control the SDK. See ../../conformance/README.md for the protocol."""

import asyncio
import base64
import json
import sys
from typing import Any

from heliograph import (
    Client,
    ContactRequest,
    FileMessage,
    HeliographError,
    Incoming,
    Message,
    Unreadable,
)


def emit(**fields: object) -> None:
    print(json.dumps(fields), flush=True)


def report_progress(done: int, total: int) -> None:
    emit(event="progress", done=done, total=total)


class Driver:
    client: Client
    listener: asyncio.Task[None]

    def __init__(self) -> None:
        self.received: dict[str, Incoming] = {}

    async def handle(self, request: dict[str, Any]) -> dict[str, str]:
        match request:
            case {"op": "connect", "urls": urls, "device_id": device_id, "store": store}:
                heartbeat = request.get("heartbeat_seconds", 30)
                self.client = await Client.connect(urls, device_id, store, heartbeat=heartbeat)
                return {"contact": self.client.contact}
            case {"op": "add_contact", "link": link}:
                await self.client.add_contact(link)
            case {"op": "send", "to": to, "data": data}:
                content, message_id = base64.b64decode(data), request.get("message_id")
                return {"message_id": await self.client.send(to, content, message_id=message_id)}
            case {"op": "listen"}:
                self.listener = asyncio.create_task(self.listen())
            case {"op": "ack", "message_id": message_id}:
                await self.received[message_id].ack()
            case {"op": "accept" | "block" as op, "message_id": message_id}:
                contact_request = self.received[message_id]
                assert isinstance(contact_request, ContactRequest)
                if op == "accept":
                    self.report(await contact_request.accept())
                else:
                    await contact_request.block()
            case {"op": "send_file", "to": to, "path": path}:
                # The SDK recognizes an interrupted upload by itself, so it needs no `upload_id`.
                return {"file_id": await self.client.send_file(to, path, report_progress)}
            case {"op": "download_file", "message_id": message_id, "path": path}:
                message = self.received[message_id]
                assert isinstance(message, FileMessage)
                file = await self.client.download_file(message, path, report_progress)
                return {"name": file.name}
            case {"op": "close"}:
                await self.client.close()
            case _:
                raise ValueError("unknown request")
        return {}

    def report(self, message: Incoming) -> None:
        self.received[message.id] = message
        common: dict[str, object] = {"message_id": message.id, "sender": message.sender}
        if isinstance(message, Message | FileMessage):
            common["sent_at_ms"] = round(message.sent_at.timestamp() * 1000)
        match message:
            case Message():
                emit(event="message", data=base64.b64encode(message.data).decode(), **common)
            case FileMessage():
                emit(event="file", name=message.name, size=message.size, **common)
            case ContactRequest():
                emit(event="contact_request", link=message.link, **common)
            case Unreadable():
                emit(event="unreadable", reason=message.reason, **common)

    async def listen(self) -> None:
        try:
            async for message in self.client.messages():
                self.report(message)
        except Exception as error:
            emit(event="stream_error", message=repr(error))


async def main() -> None:
    driver = Driver()
    while line := await asyncio.to_thread(sys.stdin.buffer.readline):
        request = json.loads(line)
        try:
            emit(result=await driver.handle(request))
        except (HeliographError, OSError, ValueError) as error:
            emit(error={"code": getattr(error, "code", ""), "message": str(error)})
        if request["op"] == "close":
            break
    if hasattr(driver, "client"):
        await driver.client.close()


if __name__ == "__main__":
    asyncio.run(main())
