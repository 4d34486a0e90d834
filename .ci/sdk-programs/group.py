"""Sends one group message, and prints it as another member. `.ci/sdks` passes the URL of a node."""

import asyncio
import sys

from heliograph import Client, GroupInvitation, GroupMessage


async def main():
    async with (
        await Client.connect([sys.argv[1]], "hana", store="hana") as hana,
        await Client.connect([sys.argv[1]], "ivo", store="ivo") as ivo,
    ):
        hana_groups, ivo_groups = await hana.open_groups(), await ivo.open_groups()
        for groups in (hana_groups, ivo_groups):
            await groups.link(await groups.generate_phrase())

        group = await hana_groups.create([ivo_groups.user])
        await group.send("Hello, group!")
        async for event in ivo.messages():
            await (event.accept() if isinstance(event, GroupInvitation) else event.ack())
            if isinstance(event, GroupMessage) and event.sender == hana_groups.user:
                print(f"{event.device}: {event.text}")
                break


asyncio.run(main())
