// Checks the formats against the test vectors that all SDKs share.

import 'dart:convert';
import 'dart:io';
import 'dart:typed_data';

import 'package:heliograph/heliograph.dart';
import 'package:heliograph/src/bytes.dart';
import 'package:heliograph/src/identity.dart';
import 'package:heliograph/src/session.dart';

import '../example/openssl_crypto.dart';
import 'support.dart';

final _file = File.fromUri(Platform.script.resolve('../../conformance/vectors.json'));
final _vectors = jsonDecode(_file.readAsStringSync()) as Json;

extension on Json {
  String text(String name) => this[name] as String;
  Uint8List hex(String name) => fromHex(text(name));
}

List<Json> _list(String name) => (_vectors[name] as List<Object?>).cast();

void _each(String list, Future<void> Function(Json) body) {
  for (final (index, vector) in _list(list).indexed) {
    test('$list: ${vector['name'] ?? index}', () => body(vector));
  }
}

Future<Identity> _device(Object? id) {
  final device = _list('devices').singleWhere((device) => device['device_id'] == id);
  return Identity.derive(OpenSslCrypto(), device.text('device_id'), device.hex('secret'));
}

Future<(FileMetadata, Uint8List)> _decryptFile(Identity to, Identity from, List<int> bytes) async {
  final directory = temporaryDirectory().path;
  final input = (File('$directory/in')..writeAsBytesSync(bytes)).openSync();
  final output = File('$directory/out').openSync(mode: FileMode.write);
  try {
    return (await to.decryptFile(from.contact, input, output), File(output.path).readAsBytesSync());
  } finally {
    input.closeSync();
    output.closeSync();
  }
}

void formatTests() {
  _each('devices', (vector) async {
    final device = await _device(vector['device_id']);
    expect(await device.signingKey(), vector.hex('signing_public_key'));
    expect(device.contact.link, vector['contact']);
  });
  _each('contacts', (vector) async {
    final contact = Contact.parse(vector.text('link'));
    expect(contact.deviceId, vector['device_id']);
    expect(contact.publicKey, vector.hex('encryption_public_key'));
  });
  _each('invalid_contacts', (vector) async {
    await expectCode(Future(() => Contact.parse(vector.text('link'))), 'invalid_contact');
  });
  _each('messages', (vector) async {
    final (from, to) = (await _device(vector['sender']), await _device(vector['recipient']));
    final (id, plaintext) = (vector.text('message_id'), vector.hex('plaintext'));
    final envelope = vector.hex('envelope');
    expect(await to.decrypt(from.contact, id, envelope), plaintext);
    final seed = vector.hex('ephemeral_ikm');
    expect(await from.encrypt(to.contact, id, plaintext, seed: seed), envelope);
  });
  _each('invalid_messages', (vector) async {
    final (from, to) = (await _device(vector['sender']), await _device(vector['recipient']));
    expect(await to.decrypt(from.contact, vector.text('message_id'), vector.hex('envelope')), null);
  });
  _each('files', (vector) async {
    final (from, to) = (await _device(vector['sender']), await _device(vector['recipient']));
    final metadata = (name: vector.text('file_name'), time: vector['encrypted_at'] as int);
    final content = [for (var i = 0; i < (vector['content_length'] as int); i++) i % 251];
    final encrypted = base64.decode(vector.text('encrypted_base64'));
    final (decryptedMetadata, decrypted) = await _decryptFile(to, from, encrypted);
    expect([decryptedMetadata, decrypted], [metadata, content]);
    final segments = fileSegments(metadata, Stream.value(content));
    final parts = from.encryptFile(to.contact, segments, vector.hex('ephemeral_ikm'));
    expect(concat(await parts.toList()), encrypted);
    for (final length in (vector['invalid_prefix_lengths'] as List<Object?>).cast<int>()) {
      await expectCode(_decryptFile(to, from, encrypted.sublist(0, length)), 'decryption_failed');
    }
  });
  _each('invalid_files', (vector) async {
    final encrypted = base64.decode(vector.text('encrypted_base64'));
    final to = await _device(vector['recipient']);
    for (final from in _list('devices')) {
      await expectCode(
        _decryptFile(to, await _device(from['device_id']), encrypted),
        'decryption_failed',
      );
    }
  });
  _each('signatures', (vector) async {
    final device = await _device(vector['device_id']);
    expect(await device.sign(vector.text('text')), vector.hex('signature'));
  });
  _each('gateway_names', (vector) async {
    final host = Uri.parse('http://${vector['host']}').host;
    expect(isRelayName(vector.text('name'), host), vector['accepted']);
  });

  test('only identical messages share an ephemeral key', () async {
    final (alice, bob, eve) = (await _device('alice'), await _device('bob'), await _device('eve'));
    Future<String> key(Contact to, String id, String text) async =>
        toHex((await alice.encrypt(to, id, utf8.encode(text))).sublist(4, 36));
    final keys = {
      await key(bob.contact, '1', 'a'),
      await key(bob.contact, '1', 'b'),
      await key(bob.contact, '1a', ''),
      await key(bob.contact, '2', 'a'),
      await key(Contact('bob', eve.contact.publicKey), '1', 'a'),
    };
    expect(keys.length, 5);
    expect(keys.first, await key(bob.contact, '1', 'a'));
  });
  test('contact with a low-order key is rejected', () async {
    final alice = await _device('alice');
    await expectCode(
      alice.encrypt(Contact('bob', Uint8List(32)), '1', Uint8List(1)),
      'invalid_contact',
    );
  });
  test('long file name is cut between characters', () async {
    final segment = await fileSegments((name: 'ü' * 200, time: 0), const Stream.empty()).single;
    expect([segment[8], utf8.decode(segment.sublist(9))], [254, 'ü' * 127]);
  });
}
