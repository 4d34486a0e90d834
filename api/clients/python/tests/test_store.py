from pathlib import Path

import pytest

from heliograph import ContactError, StoreError
from heliograph._crypto import Contact
from heliograph._store import Store

BOB = Contact("bob", bytes([2] * 32))


def test_key_file_is_private_and_reused(tmp_path: Path) -> None:
    contact = Store(tmp_path, "alice").identity.contact
    assert Store(tmp_path, "alice").identity.contact == contact
    assert [path.name for path in tmp_path.iterdir()] == ["alice.key"]
    assert (tmp_path / "alice.key").stat().st_mode & 0o777 == 0o600


def test_files_of_the_command_line_client_are_read(tmp_path: Path) -> None:
    (tmp_path / "bob.key").write_text("02" * 32 + "\n")
    (tmp_path / "bob.key.api-key").write_text('{"device":"bob","api_key":"secret"}')
    store = Store(tmp_path, "bob")
    assert store.identity.contact.key.hex().startswith("6080bbe51005ea9a")
    assert store.load_api_key() == "secret"


@pytest.mark.parametrize("text", ["", "[]", '{"device":"eve","api_key":"secret"}'])
def test_unusable_api_key_file_is_ignored(tmp_path: Path, text: str) -> None:
    (tmp_path / "bob.key.api-key").write_text(text)
    assert Store(tmp_path, "bob").load_api_key() is None


def test_corrupt_key_file_is_not_overwritten(tmp_path: Path) -> None:
    (tmp_path / "alice.key").write_text("oops")
    with pytest.raises(StoreError):
        Store(tmp_path, "alice")
    assert (tmp_path / "alice.key").read_text() == "oops"


def test_hostile_ids_stay_inside_the_store(tmp_path: Path) -> None:
    store = Store(tmp_path / "store", "../alice")
    contacts = [Contact(name, BOB.key) for name in ("../bob", "b/ob", "b_ob", "..", "/" * 128)]
    for contact in contacts:
        store.add_contact(contact)
    assert [store.find_contact(contact.device_id) for contact in contacts] == contacts
    assert [path.name for path in tmp_path.iterdir()] == ["store"]


def test_key_of_contact_changes_only_after_removal(tmp_path: Path) -> None:
    store, changed = Store(tmp_path, "alice"), Contact("bob", bytes([3] * 32))
    store.add_contact(BOB)
    store.add_contact(BOB)
    with pytest.raises(ContactError, match="different key"):
        store.add_contact(changed)
    store.remove_contact("bob")
    store.add_contact(changed)
    assert store.find_contact("bob") == changed


def test_conflicting_contact_files_are_rejected(tmp_path: Path) -> None:
    (tmp_path / "a.contact").write_text(BOB.link)
    (tmp_path / "b.contact").write_text(Contact("bob", bytes([3] * 32)).link)
    with pytest.raises(ContactError, match="different keys"):
        Store(tmp_path, "alice").find_contact("bob")


def test_corrupt_contact_file_is_reported_and_does_not_block_others(tmp_path: Path) -> None:
    (tmp_path / "bob.contact").write_bytes(b"\xff")
    store = Store(tmp_path, "alice")
    with pytest.raises(ContactError, match=r"bob\.contact was ignored"):
        store.find_contact("bob")
    Store(tmp_path, "alice").add_contact(BOB)
    assert store.find_contact("bob") == BOB
