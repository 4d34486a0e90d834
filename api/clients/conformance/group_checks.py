"""The checks of the behavior that "Groups" in ../README.md requires."""

import asyncio
import itertools
import json
import time

from checks import CHUNK_BYTES, create_file, rejection
from harness import TIMEOUT_SECONDS, encode, require, together, wait_until

# Messages of each member in the mixed group. The node is killed after half of them.
MESSAGES_PER_MEMBER = 10


async def open_groups(device):
    """Opens the groups and starts the stream. Returns the id and the link of the device's user."""
    user = await device.request("open_groups")
    await device.listen()
    return user


async def restart(device):
    await device.kill()
    await device.start()
    return await open_groups(device)


async def start_group(devices):
    """Returns the id of a new group of these devices, which must be contacts of each other."""
    await together(open_groups(device) for device in devices)
    users = [device.id for device in devices[1:]]
    group = (await devices[0].request("group_create", users=users, name="Hut"))["group_id"]
    await together(wait_for_update(device, group, "joined") for device in devices[1:])
    return group


async def send(device, group, data):
    return (await device.request("group_send", group_id=group, data=encode(data)))["message_id"]


async def wait_for_message(device, data):
    return await device.wait_for(event="group_message", data=data)


async def wait_for_update(device, group, kind):
    await device.wait_for(event="group_update", group_id=group, kind=kind)


def messages(device):
    return [event["data"] for event in device.received if event["event"] == "group_message"]


def require_messages(device, expected):
    require(messages(device) == expected, f"{device.id} got {messages(device)}, not {expected}")


def is_group_send(request):
    return "/groups/" in request.path and request.path.endswith("/messages")


async def wait_for_agreement(devices, group, members):
    """Waits until the devices are in the same epoch, with these devices for each user."""
    members = {user: sorted(ids) for user, ids in members.items()}
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while True:
        infos = await together(device.request("group_info", group_id=group) for device in devices)
        rosters = [{user: sorted(ids) for user, ids in it["members"].items()} for it in infos]
        authenticators = {info["authenticator"] for info in infos}
        if all(it == members for it in rosters) and len(authenticators) == 1:
            require(all(authenticators), "the group has no authenticator")
            return
        require(time.monotonic() < deadline, f"the members do not agree on the group: {infos}")
        await asyncio.sleep(0.05)


async def require_no_access(removed, group, sender, recipients):
    """Sends a message after a removal, which must reach everyone except the removed device."""
    data = f"without {removed.id}".encode()
    await send(sender, group, data)
    await together(wait_for_message(device, data) for device in recipients)
    await wait_for_update(removed, group, "removed")
    error = await rejection(send(removed, group, b"still here"), "a removed device could send")
    require(error.code == "not_a_member", f"the send of a removed device failed with {error.code}")
    status = (await removed.request("group_info", group_id=group))["status"]
    require(status == "removed", f"the group of a removed device has the status {status!r}")
    require(data not in messages(removed), f"{removed.id} got a message after its removal")


async def group_invitation_of_a_stranger_needs_consent(context, language):
    (device,), (stranger,) = await together(context.start(language) for _ in range(2))
    await together(map(open_groups, [device, stranger]))
    create = {"users": [device.id], "name": "Hut"}
    error = await rejection(stranger.request("group_create", **create), "a stranger was added")
    require(error.code == "unknown_contact", f"adding a stranger failed with {error.code!r}")
    await stranger.add_contact(device.contact)
    group = (await stranger.request("group_create", **create))["group_id"]
    await send(stranger, group, b"before the consent")
    await device.wait_for(event="group_invitation", group_id=group, sender=stranger.id)
    status = (await device.request("group_info", group_id=group))["status"]
    require(status == "invited", f"an open invitation has the status {status!r}")
    require_messages(device, [])
    await rejection(device.send(stranger, b"too early"), "the stranger is a contact already")

    await device.request("group_accept", group_id=group)
    await wait_for_message(device, b"before the consent")
    await send(device, group, b"in the group")
    await wait_for_message(stranger, b"in the group")
    # The link is saved, and the same stream still delivers simple envelopes.
    await device.send(stranger, b"in an envelope")
    await stranger.wait_for(event="message", data=b"in an envelope")

    await device.request("group_leave", group_id=group)
    await wait_for_agreement([stranger], group, {stranger.id: [stranger.id]})
    await stranger.request("group_add", group_id=group, users=[device.id])
    await send(stranger, group, b"welcome back")

    # Even a contact needs the consent of a user who has left.
    def is_invited_again():
        return sum(event["event"] == "group_invitation" for event in device.received) == 2

    await device.wait_until(is_invited_again, f"{device.id} to be invited again")
    await device.request("group_accept", group_id=group)
    await wait_for_message(device, b"welcome back")


def lose_first_responses(device):
    """Loses the first response to each request with a body, except for acknowledgments."""
    seen = set()

    def hook(request):
        key = (request.path, request.body)
        if request.body and not request.path.endswith("/acknowledge") and key not in seen:
            seen.add(key)
            request.fault = "lose response"

    device.network.hook = hook


async def group_messages_and_files_survive_lost_responses(context, language):
    devices = device, peer = await context.start(language, language)
    lose_first_responses(device)
    group = await start_group(devices)
    payloads = [b"", bytes(range(256)), "Grüße 🌞".encode()]
    ids = [await send(device, group, data) for data in payloads]
    await device.request("group_update_keys", group_id=group)
    original = create_file(device, CHUNK_BYTES + 1000)
    result = await device.request("group_send_file", group_id=group, path=str(original))

    event = await peer.wait_for(event="group_file", group_id=group, sender=device.id, **result)
    require_messages(peer, payloads)
    for message_id, data in zip(ids, payloads):
        origin = {"message_id": message_id, "sender": device.id, "device": device.id}
        require(origin.items() <= (await wait_for_message(peer, data)).items(), "a wrong origin")
    sent = [json.loads(it.body) for it in device.network.requests if is_group_send(it)]
    contents = {message["content"] for body in sent for message in body["messages"]}
    require(encode(payloads[1]) not in contents, "a message is not encrypted")
    announced = (event["name"], event["size"])
    require(announced == (original.name, original.stat().st_size), f"the file is {announced}")
    await require_authentic_download(peer, event, original)


async def require_authentic_download(device, event, original):
    def forge_last_chunk(request):
        first, _, last = request.headers.get("range", "").removeprefix("bytes=").partition("-")
        if first not in ("", "0"):
            request.respond(206, "x" * (int(last) - int(first) + 1))

    path = device.directory / "download"
    download = {"message_id": event["message_id"], "path": str(path)}
    device.network.hook = forge_last_chunk
    problem = "a forged file was accepted"
    error = await rejection(device.request("group_download_file", **download), problem)
    require(error.code == "decryption_failed", f"a forged file failed with {error.code!r}")
    require(not path.exists(), "a forged file was saved")
    device.network.hook = lambda request: None
    name = (await device.request("group_download_file", **download))["name"]
    require(path.read_bytes() == original.read_bytes(), f"{device.id} saved a different file")
    require(name == original.name, f"{device.id} reported the file name {name!r}")


async def group_store_is_locked_and_survives_sigkill(context, language):
    devices = device, peer = await context.start(language, language)
    group = await start_group(devices)
    rival = await context.create(language)
    rival.id, rival.store, rival.network.urls = device.id, device.store, device.network.urls
    await rival.start()
    error = await rejection(rival.request("open_groups"), "two processes opened the same store")
    require(error.code == "store_locked", f"the second process failed with {error.code!r}")

    for data in [b"1", b"2", b"3"]:
        await send(peer, group, data)
    await wait_for_message(device, b"3")
    event = await wait_for_message(device, b"2")
    await device.request("group_ack", message_id=event["message_id"])
    await kill_while_sending(device, group, b"interrupted")
    await send(peer, group, b"4")
    await open_groups(rival)
    await wait_for_message(rival, b"4")
    require_messages(rival, [b"1", b"3", b"4"])
    await send(rival, group, b"after the crash")
    await wait_for_message(peer, b"after the crash")
    require_messages(peer, [b"interrupted", b"after the crash"])


async def kill_while_sending(device, group, data):
    """Kills the device while its message is on the way, and has not reached the relay."""

    def stall(request):
        if is_group_send(request):
            request.fault = "stall"

    device.network.hook = stall
    sending = asyncio.ensure_future(send(device, group, data))
    try:
        await device.wait_until(lambda: any(it.fault for it in device.network.requests), "a send")
    finally:
        sending.cancel()
    await device.kill()
    device.network.hook = lambda request: None


async def group_follows_the_devices_of_a_user(context, language):
    devices = device, peer = await context.start(language, language)
    (tablet,) = await context.start(language)
    group = await start_group(devices)
    await open_groups(tablet)
    await tablet.request("join_user", link=device.contact)
    await device.request("add_device", link=tablet.contact)
    await wait_for_update(tablet, group, "joined")
    members = {device.id: [device.id, tablet.id], peer.id: [peer.id]}
    await wait_for_agreement([device, peer, tablet], group, members)
    user = await restart(tablet)
    require(user == {"user": device.id, "contact": device.contact}, f"the tablet's user is {user}")

    await send(peer, group, b"to both")
    await together(wait_for_message(own, b"to both") for own in [device, tablet])
    await send(tablet, group, b"from the tablet")
    for other in devices:
        await other.wait_for(data=b"from the tablet", sender=device.id, device=tablet.id)
    await device.request("remove_device", device_id=tablet.id)
    await require_no_access(tablet, group, peer, [device])


async def all_languages_share_a_group_while_a_node_is_killed(context, languages):
    """Has all members send and replace their keys at the same time, and then removes them in turn.

    The devices can reach only the first node until it is killed. At that moment, each device waits
    for the response to a send.
    """
    devices = await context.start(*languages, only_node=0)
    group = await start_group(devices)
    half = MESSAGES_PER_MEMBER // 2

    async def send_all(device, numbers):
        for number in numbers:
            await send(device, group, f"{device.id} {number}".encode())
            if number % 3 == 0:
                await device.request("group_update_keys", group_id=group)

    await together(send_all(device, range(half)) for device in devices)
    held = hold_next_sends(devices)

    async def kill_node():
        await wait_until(lambda: len(held) == len(devices), "all members to send")
        context.cluster.kill_first_node()
        for device in devices:
            device.network.only_node = None

    second_half = [send_all(device, range(half, MESSAGES_PER_MEMBER)) for device in devices]
    await together([kill_node(), *second_half])
    for device, other in itertools.permutations(devices, 2):
        await wait_for_message(device, f"{other.id} {MESSAGES_PER_MEMBER - 1}".encode())
    await wait_for_agreement(devices, group, {device.id: [device.id] for device in devices})
    require_one_order(devices)

    while len(devices) > 1:
        *devices, removed = devices
        await devices[-1].request("group_remove", group_id=group, users=[removed.id])
        await require_no_access(removed, group, devices[0], devices[1:])


def hold_next_sends(devices):
    """Holds the response to each device's next send. Returns the set of the waiting devices."""
    held = set()
    for device in devices:

        def hold(request, device=device):
            if is_group_send(request) and device not in held:
                request.fault = "hold response"
                held.add(device)

        device.network.hook = hold
    return held


def require_one_order(devices):
    def without(device, sender):
        return [data for data in messages(device) if data.split()[0] != sender.id.encode()]

    for device, other in itertools.permutations(devices, 2):
        fields = (data.decode().split() for data in messages(device))
        numbers = [int(number) for sender, number in fields if sender == other.id]
        problem = f"{device.id} got the group messages {numbers} from {other.id}"
        require(numbers == list(range(MESSAGES_PER_MEMBER)), problem)
    # A device does not get its own messages, so a pair can compare only those of the others.
    for device, other in itertools.combinations(devices, 2):
        problem = f"{device.id} and {other.id} got the group's messages in different orders"
        require(without(device, other) == without(other, device), problem)
    for device in devices:
        kinds = {event["kind"] for event in device.received if event["event"] == "group_update"}
        faults = kinds & {"gap", "unreadable", "send_failed"}
        require(not faults, f"{device.id} reported {faults}")


GROUP_CHECKS = [
    group_invitation_of_a_stranger_needs_consent,
    group_messages_and_files_survive_lost_responses,
    group_store_is_locked_and_survives_sigkill,
    group_follows_the_devices_of_a_user,
]
