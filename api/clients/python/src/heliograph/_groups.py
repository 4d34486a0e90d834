"""The groups of a device, and the devices of its user."""

import asyncio
import os
import uuid
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from os import PathLike
from pathlib import Path
from typing import Any, Literal

from ._engine import Engine
from ._files import ProgressCallback, file_changed, open_regular_file
from ._relay import to_base64


@dataclass(frozen=True, kw_only=True)
class Member:
    """A user in a group."""

    user: str
    link: str
    """The user's contact link."""
    devices: tuple[str, ...]
    trust: Literal["contact", "introduced", "conflict"]
    """Whether the user's key matches a saved contact, is not saved, or differs from a contact."""


@dataclass(frozen=True, kw_only=True)
class GroupInfo:
    """A group as this device last saw it."""

    group: "Group"
    name: str | None
    """The name that the creator chose. It is known only after an invitation is accepted."""
    status: Literal["active", "invited", "removed"]
    members: tuple[Member, ...]
    """The users, including this device's own user, ordered by id."""
    epoch: int
    """The relay's number for the current epoch."""
    authenticator: str | None
    """A value that is the same for all members in the same epoch, unless the group has forked."""
    unsent: tuple[str, ...]
    """The ids of this device's messages that the relay has not accepted yet."""


@dataclass(frozen=True, kw_only=True)
class DeviceInfo:
    """A device of this device's user."""

    id: str
    is_active: bool
    """Whether the device has called `Groups.join_user`, so that it can be added to groups."""


@dataclass(frozen=True)
class Group:
    """A handle for one group. Get it from `Groups` or from an event."""

    id: str
    _engine: Engine = field(repr=False, compare=False)

    async def send(self, content: str | bytes, *, message_id: str | None = None) -> str:
        """Sends text or bytes of up to 40 KiB. Returns the id once the relay has accepted it.

        After a temporary failure, such as `DeadlineError`, the message stays in the store and is
        sent in the background. The exception has the attribute `message_id`. A call with that id
        waits for the same message, and never sends a second one.
        """
        data = content.encode() if isinstance(content, str) else bytes(memoryview(content))
        return await self._send("send", message_id, data=to_base64(data))

    async def send_file(
        self,
        source: str | PathLike[str],
        on_progress: ProgressCallback | None = None,
        *,
        name: str | None = None,
        message_id: str | None = None,
    ) -> str:
        """Encrypts and uploads a file of up to 2,047 MiB, and sends it like a message.

        Args:
            source: The path of the file.
            on_progress: Called with the uploaded and the total bytes after each chunk.
            name: The name that the members see. The default is the last component of `source`.
            message_id: As for `send`. An interrupted upload starts again.

        Raises:
            OSError: The file cannot be read.
        """
        path = Path(source)
        with await asyncio.to_thread(open_regular_file, path) as file:
            size = os.fstat(file.fileno()).st_size
            state = await self._engine.run("start_upload", name=name or path.name, size=size)
            while (length := state["next_length"]) is not None:
                chunk = await asyncio.to_thread(file.read, length)
                if len(chunk) != length:
                    raise file_changed()
                data = to_base64(chunk)
                state = await self._engine.run("upload_chunk", upload=state["upload"], data=data)
                if on_progress:
                    on_progress(file.tell(), size)
            if await asyncio.to_thread(file.read, 1):
                raise file_changed()
        return await self._send("send_file", message_id, upload=state["upload"])

    async def add(self, users: Sequence[str]) -> GroupInfo:
        """Adds contacts with all their devices. Either all users are added or none.

        Raises:
            ContactError: A user is not a contact, or has another key than the saved contact.
            HeliographError: With the code `no_key_package`, a user has never opened its groups.
        """
        return await self._describe("add", users=_user_list(users))

    async def remove(self, users: Sequence[str]) -> GroupInfo:
        """Removes users. Their devices cannot read anything that is sent afterward."""
        return await self._describe("remove", users=_user_list(users))

    async def leave(self) -> None:
        """Leaves the group with all devices of this device's user."""
        await self._engine.run("leave", group_id=self.id)

    async def update_keys(self) -> GroupInfo:
        """Replaces this device's keys now. An active group does this once a week by itself."""
        return await self._describe("update_keys")

    async def info(self) -> GroupInfo:
        """Returns the group as this device last saw it, without contacting the relay."""
        return await self._describe("info")

    async def _describe(self, op: str, **fields: object) -> GroupInfo:
        return _parse_info(self._engine, await self._engine.run(op, group_id=self.id, **fields))

    async def _send(self, op: str, message_id: str | None, **fields: object) -> str:
        message_id = str(uuid.uuid4()) if message_id is None else message_id
        outcome = await self._engine.attempt(op, group_id=self.id, id=message_id, **fields)
        if outcome.is_retryable:
            # The error can also be the `OSError` of a failed write.
            vars(outcome.error)["message_id"] = message_id
        outcome.unwrap()
        return message_id


class Groups:
    """The groups of one device. Create it with `Client.open_groups`.

    Concurrent calls on the groups are queued. Canceling a call does not stop a change or a send
    that has already started, so the store and the relay always stay consistent.
    """

    def __init__(self, engine: Engine) -> None:
        self._engine = engine

    @property
    def user(self) -> str:
        """The id of this device's user. It changes once `join_user` has taken effect."""
        return self._engine.user

    @property
    def contact(self) -> str:
        """The contact link of this device's user, with which others add the user to groups."""
        return self._engine.user_link

    async def create(self, users: Sequence[str], *, name: str | None = None) -> Group:
        """Creates a group with these contacts and this device's user. Fails like `Group.add`."""
        info = await self._engine.run("create", users=_user_list(users), name=name)
        return self.get(info["id"])

    def get(self, group_id: str) -> Group:
        """Returns a handle. Its methods fail with `group_not_found` if the group is unknown."""
        return Group(group_id, self._engine)

    async def devices(self) -> list[DeviceInfo]:
        """Returns the devices of this device's user, starting with this device."""
        devices = await self._engine.run("devices")
        return [DeviceInfo(id=device["id"], is_active=device["is_active"]) for device in devices]

    async def list(self) -> list[GroupInfo]:
        """Returns the groups and invitations as this device last saw them."""
        return [_parse_info(self._engine, info) for info in await self._engine.run("list")]

    async def join_user(self, user_link: str) -> None:
        """Makes this new device a device of the user whose `Groups.contact` is `user_link`.

        One of that user's devices must call `add_device`, before or after this call.
        """
        await self._engine.run("join_user", link=user_link)

    async def add_device(self, device_link: str) -> None:
        """Certifies the device whose `Client.contact` is `device_link` as a device of this user.

        The device joins the user's groups once it has called `join_user`. It can read only the
        messages that are sent afterward.
        """
        await self._engine.run("add_device", link=device_link)

    async def remove_device(self, device_id: str) -> None:
        """Removes another device of this device's user from all groups, permanently."""
        await self._engine.run("remove_device", device_id=device_id)

    async def sync(self) -> None:
        """Reads all groups, sends unsent messages and replaces old keys.

        A message stream does this by itself. An app without a stream calls it about once an hour.
        """
        await self._engine.run("sync")

    async def close(self) -> None:
        """Unlocks the store. An unfinished send or change continues after the next opening."""
        await self._engine.close()


def _user_list(users: Sequence[str]) -> list[str]:
    if isinstance(users, str):
        raise ValueError("users must be a list of ids, not one string")
    return list(users)


def _parse_info(engine: Engine, info: Mapping[str, Any]) -> GroupInfo:
    members = (
        Member(user=it["user"], link=it["link"], devices=tuple(it["devices"]), trust=it["trust"])
        for it in info["members"]
    )
    return GroupInfo(
        group=Group(info["id"], engine),
        members=tuple(members),
        unsent=tuple(info["unsent"]),
        **{name: info[name] for name in ("name", "status", "epoch", "authenticator")},
    )
