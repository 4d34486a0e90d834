// Opens the store that the SDK of format 2 has written. See fixtures/format-2/clients/README.md.
// `api/clients/typescript/check-groups` opens its groups, because they need the MLS module.
//
// The entries of the outbox expire, so `check` runs this program with the fixture's clock.

import 'dart:convert';
import 'dart:io';

import 'package:heliograph/heliograph.dart';

import '../example/openssl_crypto.dart';
import 'fake_relay.dart';
import 'support.dart';

const _fixture = '../../../fixtures/format-2/clients/dart';
final _expected = jsonDecode(File('$_fixture/expected.json').readAsStringSync()) as Json;

/// A copy of the store, and a relay for it.
final class _World {
  _World(this.relay) {
    const source = '$_fixture/store';
    for (final file in Directory(source).listSync(recursive: true).whereType<File>()) {
      File(file.path.replaceFirst(source, directory))
        ..createSync(recursive: true)
        ..writeAsBytesSync(file.readAsBytesSync());
    }
    // The API key is sent only to the URL for which it was saved.
    final apiKey = File('$directory/device.key.api-key');
    final saved = apiKey.readAsStringSync();
    apiKey.writeAsStringSync(saved.replaceAll(_expected['url'] as String, relay.urls.single));
  }

  static Future<_World> start() async => _World(await FakeRelay.start(nodes: 1));

  final FakeRelay relay;
  final directory = temporaryDirectory().path;

  Future<Client> connect() async {
    final store = DirectoryStore(directory);
    final client = await Client.connect(relay.urls, 'alice', store: store, crypto: OpenSslCrypto());
    afterTest(client.close);
    return client;
  }
}

Future<void> main() async {
  test('a store of format 2 keeps its key and its contacts', () async {
    final client = await (await _World.start()).connect();
    // The last part of a link is the relay's URL.
    String withoutUrl(String link) => link.substring(0, link.lastIndexOf('/'));
    expect(withoutUrl(client.contact), withoutUrl(_expected['contact'] as String));
    final contacts = await client.listContacts();
    expect({for (final it in contacts) it.deviceId: it.link}, _expected['contacts']);
  });

  test('replay records of format 2 hide the acknowledged entries', () async {
    final world = await _World.start();
    final frames = [..._expected['acknowledged'] as List<Object?>, _expected['unread']];
    world.relay.mailbox.addAll(frames.cast());
    final message = await (await world.connect()).messages().first as Message;
    expect([message.sender, message.text], ['bob', 'Sent after the upgrade']);
  });

  test('an unsent message of format 2 keeps its envelope and uses the saved API key', () async {
    final world = await _World.start();
    await (await world.connect()).send('bob', 'Not accepted yet', id: 'unsent');
    final call = world.relay.calls.single;
    expect(call.body['content'], _expected['unsent_envelope']);
    expect(call.http.headers.value('authorization'), 'Bearer ${_expected['api_key']}');
  });

  test('an upload of format 2 resumes with its key', () async {
    final (world, upload) = (await _World.start(), _expected['unsent_upload'] as Json);
    final file = File('${temporaryDirectory().path}/list.txt')
      ..writeAsStringSync('Rope, lamp and tea.');
    await (await world.connect()).sendFile('bob', file, uploadId: upload['message_id'] as String);
    final chunk = world.relay.callsTo('chunk').single.body;
    expect({for (final name in upload.keys) name: chunk[name]}, upload);
  });

  test('a store of a newer format is refused and kept', () async {
    final world = await _World.start();
    const text = 'format 40\nsecret\n';
    final keyFile = File('${world.directory}/device.key')..writeAsStringSync(text);
    await expectCode(world.connect(), 'store_too_new');
    expect([keyFile.readAsStringSync(), world.relay.calls.length], [text, 0]);
  });

  if (!await runTests('')) exit(1);
}
