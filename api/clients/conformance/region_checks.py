"""The checks of the behavior that "Choosing a node" in ../README.md requires."""

import asyncio
import json
import signal
import time

from checks import CHUNK, CHUNK_BYTES, SEND, create_file, download_and_compare, rejection
from harness import CheckFailed, require, together

STATUS = "/gateway/status"
# The nodes that stand for the device's own region, and the node in another region.
NEAR, FAR = {0, 1}, 2
# A move takes 4 s. The limit is below the request timeout, so waiting for that timeout fails.
MOVE_SECONDS = 14
# By default, an SDK notices the silence of an idle stream after 10 s.
IDLE_MOVE_SECONDS = 10 + MOVE_SECONDS
# Shortens the wait before a return to a few seconds.
HEARTBEAT_SECONDS = 2


async def within(seconds, what, awaitable):
    started = time.monotonic()
    result = await awaitable
    elapsed = time.monotonic() - started
    require(elapsed < seconds, f"{what} took {elapsed:.0f} s")
    return result


async def restart_with_short_heartbeat(device):
    await device.close()
    await device.start(heartbeat_seconds=HEARTBEAT_SECONDS)


async def require_return(device, recipient):
    """Waits until the stream is back on the first node, and checks that a send goes there too."""
    network = device.network
    await device.wait_until(
        lambda: any(not it.is_frozen and it.node == 0 for it in network.websockets()),
        f"{device.id} to return to the first node",
    )
    network.requests.clear()
    await device.send(recipient, b"back")
    require(network.requests_to(SEND)[0].node == 0, f"the sends of {device.id} did not return")


async def send_leaves_a_silent_region_and_returns(context, language):
    device, peer = await context.start(language, "cli")
    await restart_with_short_heartbeat(device)
    await device.listen()
    await peer.send(device, b"before")
    await device.wait_for(data=b"before")
    network = device.network

    def fail_after_accepting_the_send(request):
        if request.path.endswith(SEND) and request.node in NEAR:
            network.silence(NEAR)

    network.hook = fail_after_accepting_the_send
    message_id = await within(MOVE_SECONDS, "the send", device.send(peer, b"only once"))
    stored = [message["message_id"] for message in await context.cluster.mailbox(peer)]
    require(stored == [message_id], f"one message was stored as {stored}")
    probes = network.requests_to(STATUS)
    require(not any("authorization" in it.headers for it in probes), "a probe has the API key")
    await peer.send(device, b"away")
    await device.wait_for(data=b"away")

    network.hook = lambda request: None
    network.silence(set())
    await require_return(device, peer)
    await peer.send(device, b"after")
    await device.wait_for(data=b"after")
    received = device.messages_from(peer)
    require(received == [b"before", b"away", b"after"], f"the device got {received}")


async def idle_stream_leaves_a_silent_region(context, language):
    device, peer = await context.start(language, "cli")
    await device.listen()
    await peer.send(device, b"before")
    await device.wait_for(data=b"before")
    device.network.silence(NEAR)
    await peer.send(device, b"after")
    await within(IDLE_MOVE_SECONDS, "the move", device.wait_for(data=b"after"))


async def transfers_leave_a_silent_region(context, language):
    device, peer = await context.start(language, "cli")
    original, network = create_file(device, CHUNK_BYTES + 1000), device.network

    def fail_during_the_upload(request):
        if request.path.endswith(CHUNK) and len(network.requests_to(CHUNK)) == 2:
            network.silence(NEAR)

    network.hook = fail_during_the_upload
    await within(MOVE_SECONDS, "the upload", device.send_file(peer, original))
    await peer.listen()
    await download_and_compare(peer, device, original)

    def fail_during_the_download(request):
        if "/files/" in request.path and request.node == FAR:
            network.silence({FAR})

    network.hook = fail_during_the_download
    await peer.send_file(device, original)
    await device.listen()
    await device.wait_for(event="file")
    await within(MOVE_SECONDS, "the download", download_and_compare(device, peer, original))


async def redirect_to_another_region_is_not_followed(context, language):
    device, peer = await context.start(language, "cli")
    unlisted = (await context.create("cli")).network
    location = f"Location: {unlisted.urls[0]}/api/v1{SEND}\r\n"
    device.network.hook = lambda request: request.respond(307, "", location)
    await rejection(device.send(peer, b"redirected"), "a redirected send succeeded")
    require(not unlisted.requests, "the SDK contacted a URL that the app did not list")


REGION_CHECKS = [
    send_leaves_a_silent_region_and_returns,
    idle_stream_leaves_a_silent_region,
    transfers_leave_a_silent_region,
    redirect_to_another_region_is_not_followed,
]


async def all_devices_leave_an_isolated_node_and_return(context, languages):
    """Isolates the first node while each device has a WebSocket and a send there.

    The suite cannot partition the nodes, so it runs one side at a time. It first pauses the
    majority, until the first node reports its isolation. It then pauses the first node instead, and
    the proxies repeat that node's last status.
    """
    cluster = context.cluster
    devices = await context.start(*languages)
    pairs = list(zip(devices, devices[1:] + devices[:1]))
    for device in devices:
        await restart_with_short_heartbeat(device)
        await device.listen()
    await together(sender.send(recipient, b"before") for sender, recipient in pairs)
    await together(device.wait_for(data=b"before") for device in devices)
    try:
        cluster.signal([1, 2], signal.SIGSTOP)
        sending = asyncio.gather(*(sender.send(to, b"during") for sender, to in pairs))
        status = await wait_until_degraded(cluster)

        def repeat_status(request):
            if request.path.endswith(STATUS) and request.node == 0:
                request.respond(200, status)

        for device in devices:
            device.network.hook = repeat_status
        cluster.signal([0], signal.SIGSTOP)
        cluster.signal([1, 2], signal.SIGCONT)
        await within(MOVE_SECONDS, "the sends", sending)
        await together(device.wait_for(data=b"during") for device in devices)
    finally:
        cluster.signal([0, 1, 2], signal.SIGCONT)
    for device in devices:
        device.network.hook = lambda request: None
        # An SDK may still be closing its old WebSocket, which must not count as a return.
        device.network.silence({0})
        device.network.silence(set())
    await together(require_return(sender, recipient) for sender, recipient in pairs)
    for sender, recipient in pairs:
        await recipient.wait_for(data=b"back")
        received = recipient.messages_from(sender)
        require(received == [b"before", b"during", b"back"], f"{recipient.id} got {received}")


async def wait_until_degraded(cluster):
    """Returns the status of the first node once it is degraded."""
    for _ in range(10 * MOVE_SECONDS):
        status = json.loads(await cluster.request(0, STATUS.lstrip("/")))
        if status["status"] == "degraded":
            return status
        await asyncio.sleep(0.1)
    raise CheckFailed("the isolated node still reports that it is online")
