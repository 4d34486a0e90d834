/// A device's keys, and the formats of encrypted messages and files.
///
/// `docs/reference/encryption.md` in the Heliograph repository specifies the formats.
library;

import 'dart:convert';
import 'dart:io';
import 'dart:typed_data';

import 'bytes.dart';
import 'contact.dart';
import 'crypto_provider.dart';
import 'exception.dart';
import 'hpke.dart';

/// Plaintext size of every segment of a file except the last, in bytes.
const segmentBytes = 64 * 1024;

/// The first bytes of every encrypted message.
final messageMagic = ascii.encode('HGS1');

final _fileMagic = ascii.encode('HGSF1\n');
final _messageInfo = ascii.encode('heliograph 1');

/// The name of a file, and the Unix time in seconds at which the sender encrypted it.
typedef FileMetadata = ({String name, int time});

/// The keys of one device.
final class Identity {
  Identity._(this._crypto, this._secret, this._keys, this._digestKey, this.contact);

  /// Derives the keys of [deviceId] from its 32-byte [secret].
  static Future<Identity> derive(CryptoProvider crypto, String deviceId, Uint8List secret) async {
    final keys = await Hpke(crypto).deriveKeyPair(secret);
    final digestKey = await crypto.hkdfSha256(
      secret,
      salt: Uint8List(keyBytes),
      info: ascii.encode('heliograph dart digest 1'),
      length: keyBytes,
    );
    return Identity._(crypto, secret, keys, digestKey, Contact(deviceId, keys.public));
  }

  final CryptoProvider _crypto;
  final Uint8List _secret;
  final KeyPair _keys;
  final Uint8List _digestKey;

  /// The contact that other devices need to exchange messages with this device.
  final Contact contact;

  /// Returns the public key with which the device registers.
  Future<Uint8List> signingKey() => _crypto.ed25519PublicKey(_secret);

  /// Signs a registration challenge.
  Future<Uint8List> sign(String text) => _crypto.ed25519Sign(_secret, utf8.encode(text));

  /// Returns a keyed hash of [parts] that only this device can compute.
  ///
  /// The client derives each ephemeral key from a digest of everything that the key encrypts. A
  /// repeated call therefore produces the same ciphertext, and different data never shares a key.
  Future<Uint8List> digest(String purpose, List<List<int>> parts) => _crypto.hmacSha256(
    _digestKey,
    concat([utf8.encode(purpose), ...parts].expand((part) => [uint64(part.length), part])),
  );

  /// Encrypts a message. Only tests pass a [seed] for the ephemeral key.
  Future<Uint8List> encrypt(Contact to, String id, Uint8List plaintext, {Uint8List? seed}) async {
    final aad = _ids(contact, to, id);
    seed ??= await digest('message', [to.publicKey, aad, plaintext]);
    final (ephemeral, context) = await _senderContext(to, _messageInfo, seed);
    return concat([messageMagic, ephemeral, await context.seal(plaintext, aad)]);
  }

  /// Decrypts a message, or returns `null` unless [from] encrypted it for this device with [id].
  Future<Uint8List?> decrypt(Contact from, String id, Uint8List envelope) async {
    final headerBytes = messageMagic.length + keyBytes;
    if (envelope.length < headerBytes || !startsWith(envelope, messageMagic)) return null;
    final ephemeral = envelope.sublist(messageMagic.length, headerBytes);
    final context = await _recipientContext(from, _messageInfo, ephemeral);
    return context?.open(envelope.sublist(headerBytes), _ids(from, contact, id));
  }

  /// Returns the size of an encrypted file whose [fileSegments] have [plaintextBytes] in total.
  int encryptedFileSize(int plaintextBytes) {
    final segments = plaintextBytes ~/ segmentBytes + 1;
    return _filePrefix(contact).length + keyBytes + plaintextBytes + segments * tagBytes;
  }

  /// Encrypts the output of [fileSegments]. Never use one [seed] for two different plaintexts.
  Stream<Uint8List> encryptFile(Contact to, Stream<Uint8List> segments, Uint8List seed) async* {
    final (ephemeral, context) = await _senderContext(to, _fileInfo(contact, to), seed);
    yield concat([_filePrefix(contact), ephemeral]);
    await for (final segment in segments) {
      yield await context.seal(segment, _segmentAad(isLast: segment.length < segmentBytes));
    }
  }

  /// Decrypts [input] into [output]. The output is authentic only if no exception is thrown.
  Future<FileMetadata> decryptFile(
    Contact from,
    RandomAccessFile input,
    RandomAccessFile output,
  ) async {
    const invalid = HeliographException(
      'decryption_failed',
      'The file is corrupt, or the sender did not encrypt it for this device.',
    );
    final prefix = _filePrefix(from);
    final header = await input.read(prefix.length + keyBytes);
    if (header.length < prefix.length + keyBytes || !startsWith(header, prefix)) throw invalid;
    final ephemeral = header.sublist(prefix.length);
    final context = await _recipientContext(from, _fileInfo(from, contact), ephemeral);
    if (context == null) throw invalid;
    FileMetadata? metadata;
    while (true) {
      final encrypted = await input.read(segmentBytes + tagBytes);
      final isLast = encrypted.length < segmentBytes + tagBytes;
      final segment = await context.open(encrypted, _segmentAad(isLast: isLast)) ?? (throw invalid);
      var start = 0;
      if (metadata == null) {
        // The plaintext begins with the time (8 bytes), the name's length (1 byte) and the name.
        if (segment.length < 9 || segment.length < 9 + segment[8]) throw invalid;
        start = 9 + segment[8];
        metadata = (
          name: utf8.decode(segment.sublist(9, start), allowMalformed: true),
          time: ByteData.sublistView(segment).getUint64(0),
        );
      }
      await output.writeFrom(segment, start);
      if (isLast) return metadata;
    }
  }

  Future<(Uint8List, HpkeContext)> _senderContext(
    Contact to,
    Uint8List info,
    Uint8List seed,
  ) async {
    final hpke = Hpke(_crypto);
    final ephemeral = await hpke.deriveKeyPair(seed);
    final context = await hpke.setUpSender(
      sender: _keys,
      ephemeral: ephemeral,
      recipient: Uint8List.fromList(to.publicKey),
      info: info,
    );
    if (context == null) {
      throw const HeliographException(
        'invalid_contact',
        "The recipient's public key is invalid. Remove the contact and ask for a new link.",
      );
    }
    return (ephemeral.public, context);
  }

  Future<HpkeContext?> _recipientContext(Contact from, Uint8List info, Uint8List ephemeral) {
    final sender = Uint8List.fromList(from.publicKey);
    final hpke = Hpke(_crypto);
    return hpke.setUpRecipient(sender: sender, ephemeral: ephemeral, recipient: _keys, info: info);
  }
}

/// Puts [metadata] in front of [content], and splits the result into segments for encryption.
Stream<Uint8List> fileSegments(FileMetadata metadata, Stream<List<int>> content) async* {
  final name = utf8.encode(metadata.name);
  var length = name.length.clamp(0, 255);
  // Do not cut the name in front of a UTF-8 continuation byte.
  while (length < name.length && name[length] & 0xc0 == 0x80) {
    length--;
  }
  final prefix = [...uint64(metadata.time), length, ...name.take(length)];
  yield* split(content, segmentBytes, prefix: prefix);
}

/// Splits [prefix] and [bytes] into pieces of [size] bytes. The last piece is shorter, or empty.
Stream<Uint8List> split(Stream<List<int>> bytes, int size, {List<int> prefix = const []}) async* {
  var piece = Uint8List(size)..setAll(0, prefix);
  var filled = prefix.length;
  await for (final part in bytes) {
    for (var offset = 0; offset < part.length;) {
      final count = (part.length - offset).clamp(0, size - filled);
      piece.setRange(filled, filled + count, part, offset);
      filled += count;
      offset += count;
      if (filled == size) {
        yield piece;
        piece = Uint8List(size);
        filled = 0;
      }
    }
  }
  yield piece.sublist(0, filled);
}

Uint8List _ids(Contact from, Contact to, String messageId) =>
    utf8.encode('${from.deviceId}\n${to.deviceId}\n$messageId');

Uint8List _fileInfo(Contact from, Contact to) =>
    concat([ascii.encode('heliograph file 1'), _ids(from, to, '')]);

Uint8List _filePrefix(Contact sender) {
  final id = utf8.encode(sender.deviceId);
  return Uint8List.fromList([..._fileMagic, id.length, ...id]);
}

Uint8List _segmentAad({required bool isLast}) => Uint8List.fromList([isLast ? 1 : 0]);
