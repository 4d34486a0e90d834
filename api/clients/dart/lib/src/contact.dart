import 'dart:convert';
import 'dart:typed_data';

import 'bytes.dart';
import 'exception.dart';

/// The relay's limit for device ids and message ids.
const _maxIdBytes = 128;

final _link = RegExp(r'^heliograph:contact/([^/]+)/([A-Za-z0-9_-]{43})$');
final _control = RegExp(r'\p{Cc}', unicode: true);
final _alphanumeric = RegExp('[A-Za-z0-9]');

bool _isValidId(String id) =>
    id.isNotEmpty && utf8.encode(id).length <= _maxIdBytes && !_control.hasMatch(id);

/// Throws an [ArgumentError] unless the argument [name] is a valid device id or message id.
void checkId(String id, String name) {
  if (!_isValidId(id)) {
    throw ArgumentError('Must be 1 to $_maxIdBytes bytes without control characters', name);
  }
}

/// A device's id and public encryption key.
final class Contact {
  /// Creates a contact from a device id and a 32-byte X25519 public key.
  Contact(this.deviceId, List<int> publicKey)
    : publicKey = Uint8List.fromList(publicKey).asUnmodifiableView() {
    checkId(deviceId, 'deviceId');
    if (publicKey.length != 32) throw ArgumentError('Must be 32 bytes', 'publicKey');
  }

  /// Parses a contact link, or throws a [HeliographException] with the code `invalid_contact`.
  factory Contact.parse(String link) {
    try {
      final match = _link.firstMatch(link.trim());
      if (match == null) throw const FormatException();
      // `Uri.decodeComponent` rejects unescaped non-ASCII characters, which links may contain.
      final id = match[1]!.replaceAllMapped(
        RegExp('(%[0-9A-Fa-f]{2})+'),
        (escapes) => Uri.decodeComponent(escapes[0]!),
      );
      if (!_isValidId(id)) throw const FormatException();
      return Contact(id, base64Url.decode('${match[2]}='));
    } on FormatException {
      throw const HeliographException(
        'invalid_contact',
        'Invalid contact link. Expected a link such as heliograph:contact/bob/…',
      );
    }
  }

  /// The id of the device.
  final String deviceId;

  /// The device's X25519 public key.
  final Uint8List publicKey;

  /// The contact link, in the form `heliograph:contact/ID/KEY`.
  String get link {
    final id = utf8.encode(deviceId).map((byte) {
      final character = String.fromCharCode(byte);
      return _alphanumeric.hasMatch(character) ? character : '%${toHex([byte]).toUpperCase()}';
    });
    return 'heliograph:contact/${id.join()}/${base64Url.encode(publicKey).replaceAll('=', '')}';
  }

  @override
  bool operator ==(Object other) => other is Contact && other.link == link;

  @override
  int get hashCode => link.hashCode;

  @override
  String toString() => link;
}
