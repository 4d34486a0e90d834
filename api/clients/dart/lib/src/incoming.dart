import 'dart:convert';
import 'dart:typed_data';

import 'bytes.dart';
import 'contact.dart';
import 'identity.dart';

/// The priority of a message. The relay delivers higher priorities first.
enum Priority {
  /// Delivered last.
  low,

  /// The default.
  normal,

  /// Delivered before normal messages.
  high,

  /// Delivered first.
  urgent,
}

/// An item in the device's mailbox. Only a [Message] is authenticated.
sealed class Incoming {
  Incoming._(this._delivery);

  final Delivery _delivery;

  /// The id that the sender chose. Different senders may choose the same id.
  String get id => _delivery.id;

  /// The sender's device id. For anything but a [Message], this is only the relay's claim.
  String get sender => _delivery.sender;

  /// The time at which the relay accepted the item, by the relay's clock.
  DateTime get acceptedAt => _delivery.acceptedAt;

  /// Deletes the item from the mailbox, and completes when the relay has that on disk.
  ///
  /// Call this after the app has saved or handled the item. Until then, every new stream of
  /// messages delivers the item again. Calling it twice is harmless.
  Future<void> ack() => _delivery.ack();
}

/// A decrypted message, which is proven to come from the contact [sender].
final class Message extends Incoming {
  Message._(super.delivery, this.bytes) : super._();

  /// The content of the message.
  final Uint8List bytes;

  /// The content as UTF-8 text. Invalid bytes become the replacement character U+FFFD.
  String get text => utf8.decode(bytes, allowMalformed: true);
}

/// The relay's announcement of a file. Downloading the file authenticates its sender.
final class IncomingFile extends Incoming {
  IncomingFile._(super.delivery, this.fileId, this.size) : super._();

  /// The relay's id for the file.
  final String fileId;

  /// The size of the encrypted file, in bytes.
  final int size;
}

/// The relay's report that a message from this device has left its recipient's mailbox.
final class Receipt extends Incoming {
  Receipt._(super.delivery, this.messageId, this.isAcknowledged) : super._();

  /// The id of the message that this device sent.
  final String messageId;

  /// Whether the recipient acknowledged the message. Otherwise, the message expired.
  final bool isAcknowledged;
}

/// A message that the client could not decrypt or authenticate.
///
/// The message stays in the mailbox until the app calls [ack] or the message expires.
final class Unreadable extends Incoming {
  Unreadable._(super.delivery, this.reason) : super._();

  /// Why the message is unreadable.
  final UnreadableReason reason;
}

/// The reason why a message is [Unreadable].
enum UnreadableReason {
  /// The sender is not a contact. Add the contact and open a new stream to read the message.
  unknownContact,

  /// The content is not encrypted, so nothing proves who wrote it.
  notEncrypted,

  /// The content was modified, or one of the two devices has a new key.
  decryptionFailed,

  /// The relay no longer has the content. Ask the sender to send it again.
  contentLost,

  /// The relay sent the message in a form that this client does not understand.
  malformed;

  /// The error code that all Heliograph SDKs use for this reason, such as `not_encrypted`.
  String get code => this == malformed
      ? 'protocol_error'
      : name.replaceAllMapped(RegExp('[A-Z]'), (letter) => '_${letter[0]!.toLowerCase()}');
}

/// The fields that all items in a mailbox have.
typedef Delivery = ({String id, String sender, DateTime acceptedAt, Future<void> Function() ack});

/// Converts Unix seconds to a date. Other parties choose the value, so it may be out of range.
DateTime fromUnixSeconds(int seconds) {
  const endOfYear9999 = 253402300799;
  return DateTime.fromMillisecondsSinceEpoch(seconds.clamp(0, endOfYear9999) * 1000, isUtc: true);
}

/// Decodes a WebSocket frame of the type `message`, `file` or `receipt`.
Future<Incoming> decodeIncoming(
  Map<String, Object?> frame,
  Future<void> Function() ack,
  Identity identity,
  Future<Contact?> Function(String deviceId) findContact,
) async {
  T? get<T>(String name) => frame[name] is T ? frame[name] as T : null;
  final delivery = (
    id: get<String>('sender_message_id') ?? get<String>('message_id') ?? '',
    sender: get<String>('sender_id') ?? '',
    acceptedAt: fromUnixSeconds(get<int>('timestamp') ?? 0),
    ack: ack,
  );
  Unreadable unreadable(UnreadableReason reason) => Unreadable._(delivery, reason);
  switch (frame) {
    case {'content_lost': true} || {'content_missing': true}:
      return unreadable(UnreadableReason.contentLost);
    // The file id becomes part of a URL and of a file name.
    case {'type': 'file', 'file_id': final String fileId, 'size': final int size}
        when RegExp(r'^[A-Za-z0-9]{1,128}$').hasMatch(fileId):
      return IncomingFile._(delivery, fileId, size);
    case {'type': 'receipt', 'receipt_for': final String id, 'status': final String status}:
      return Receipt._(delivery, id, status == 'acknowledged');
    case {'type': 'message', 'content': final String content}:
      final Uint8List envelope;
      try {
        envelope = base64.decode(content);
      } on FormatException {
        return unreadable(UnreadableReason.malformed);
      }
      if (!startsWith(envelope, messageMagic)) return unreadable(UnreadableReason.notEncrypted);
      final contact = await findContact(delivery.sender);
      if (contact == null) return unreadable(UnreadableReason.unknownContact);
      final plaintext = await identity.decrypt(contact, delivery.id, envelope);
      if (plaintext == null) return unreadable(UnreadableReason.decryptionFailed);
      return Message._(delivery, plaintext);
    default:
      return unreadable(UnreadableReason.malformed);
  }
}
