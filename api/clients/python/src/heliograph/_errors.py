"""The exceptions that the SDK raises."""


class HeliographError(Exception):
    """The base class of the SDK's exceptions."""


class ContactError(HeliographError):
    """A contact link is invalid or conflicts with a saved contact, or a device is not a contact."""


class DecryptionError(HeliographError):
    """Data was modified, or the claimed sender did not encrypt it for this device."""


class StoreError(HeliographError):
    """The key file in the store does not contain a valid key."""


class RelayError(HeliographError):
    """The relay rejected a request.

    Attributes:
        code: The relay's stable error code, such as `device_taken`. Empty if the error came from
            a proxy.
        detail: A description of the error and its remedy.
        status: The HTTP status, or the close code of a WebSocket.
        retry_after: The number of seconds that the relay asked the client to wait, or 0.
    """

    def __init__(self, code: str, detail: str, status: int, retry_after: float = 0) -> None:
        super().__init__(code, detail, status, retry_after)
        self.code = code
        self.detail = detail
        self.status = status
        self.retry_after = retry_after

    def __str__(self) -> str:
        return f"{self.detail} ({self.code or self.status})"


class DeadlineError(HeliographError):
    """No node completed a request before its deadline. The request may still have taken effect.

    Attributes:
        code: The relay's error code for the last attempt, such as `mailbox_full`. Empty if no node
            responded.
        message_id: The id of the message, if `Client.send` raised this error. Sending the same
            content again with this id cannot create a duplicate.
    """

    def __init__(self, message: str, code: str = "") -> None:
        super().__init__(message)
        self.code = code
        self.message_id: str | None = None
