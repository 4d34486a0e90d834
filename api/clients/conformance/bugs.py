"""Drivers with deliberate bugs. `run --self-test` requires that a check finds each bug."""

import shutil

import checks
import envelope_checks
import group_checks
from harness import Driver, Rejected


class ForgetsKeys(Driver):
    async def start(self, **options):
        if self.contact:
            shutil.rmtree(self.store)
            self.store.mkdir()
        await super().start(**options)


class SendsTwice(Driver):
    async def send(self, to, data):
        await super().send(to, data)
        return await super().send(to, data)


class RetriesEveryError(Driver):
    async def send(self, to, data):
        try:
            return await super().send(to, data)
        except Rejected:
            return await super().send(to, data)


class AcknowledgesEverything(Driver):
    async def ack(self, event):
        for received in self.received:
            await super().ack(received)


class TrustsUnreadableMessages(Driver):
    def on_event(self, event):
        if event["event"] == "unreadable":
            event = {**event, "event": "message", "data": ""}
        super().on_event(event)


class ForgetsOnRestart(Driver):
    async def kill(self):
        await super().kill()
        for name in ["device.key.replay", "device.key.outgoing"]:
            shutil.rmtree(self.store / name, ignore_errors=True)


class SavesRejectedFiles(Driver):
    async def download_file(self, event, path):
        try:
            return await super().download_file(event, path)
        except Rejected:
            path.write_bytes(b"unauthenticated")
            raise


class RestartsUploads(Driver):
    async def request(self, op, **fields):
        if op == "send_file":
            fields["upload_id"] += str(self.process.pid)
        return await super().request(op, **fields)


class RestartsDownloads(Driver):
    async def kill(self):
        await super().kill()
        for path in self.directory.rglob("*.part"):
            path.unlink()


class LosesMessageDuringFailover(Driver):
    def on_event(self, event):
        super().on_event(event)
        self.received = [event for event in self.received if event.get("data") != b"message 5"]


class ReordersMessages(Driver):
    async def send(self, to, data):
        swapped = {b"message 5": b"message 6", b"message 6": b"message 5"}
        return await super().send(to, swapped.get(data, data))


class AcknowledgesEveryGroupMessage(Driver):
    async def request(self, op, **fields):
        if op != "group_ack":
            return await super().request(op, **fields)
        for event in self.received:
            if event["event"] == "group_message":
                await super().request(op, message_id=event["message_id"])


class SortsGroupMessagesBySender(Driver):
    def on_event(self, event):
        super().on_event(event)
        is_reversed = int(self.id.rpartition("-")[2]) % 2 == 1
        self.received.sort(key=lambda event: event.get("sender") or "", reverse=is_reversed)


KILL_CHECK = checks.all_pairs_talk_while_a_node_is_killed
GROUP_KILL_CHECK = group_checks.all_languages_share_a_group_while_a_node_is_killed

# Each entry has the driver, the check that must fail, and a part of the expected failure.
BUGS = [
    (ForgetsKeys, checks.keys_and_contacts_survive_a_restart, "device_taken"),
    (SendsTwice, checks.retries_repeat_the_same_message, "one message was stored as"),
    (RetriesEveryError, checks.permanent_errors_are_not_retried, "the SDK retried"),
    (
        AcknowledgesEverything,
        checks.only_unacknowledged_messages_return_after_a_restart,
        "the restarted device got",
    ),
    (TrustsUnreadableMessages, checks.forged_messages_are_unreadable, "must be unreadable"),
    (SavesRejectedFiles, checks.forged_files_are_rejected, "file was saved"),
    (TrustsUnreadableMessages, envelope_checks.signal_is_not_a_message, "a signal was delivered"),
    (SavesRejectedFiles, envelope_checks.swapped_file_is_rejected, "file was saved"),
    (ForgetsOnRestart, envelope_checks.replays_are_dropped, "after a restart"),
    (ForgetsOnRestart, envelope_checks.unsent_envelope_survives_a_restart, "message_conflict"),
    (RestartsUploads, checks.upload_resumes, "the upload started again"),
    (RestartsDownloads, checks.download_resumes, "the download started again"),
    (LosesMessageDuringFailover, KILL_CHECK, "[0, 1, 2, 3, 4, 6, 7,"),
    (ReordersMessages, KILL_CHECK, "[0, 1, 2, 3, 4, 6, 5, 7,"),
    (SendsTwice, KILL_CHECK, "[0, 0, 1, 1,"),
    (
        AcknowledgesEveryGroupMessage,
        group_checks.group_store_is_locked_and_survives_sigkill,
        "got [b'4'], not",
    ),
    (SortsGroupMessagesBySender, GROUP_KILL_CHECK, "in different orders"),
]
