// Checks the client's behavior under failures. The conformance suite covers a real cluster.

import 'dart:async';
import 'dart:convert';
import 'dart:io';
import 'dart:typed_data';

import 'package:heliograph/heliograph.dart';

import '../example/openssl_crypto.dart';
import 'fake_relay.dart';
import 'support.dart';

const _short = Duration(milliseconds: 300);
const _long = Duration(seconds: 60);
const _chunkBytes = 512 * 1024;

/// Returns a client that has itself, `me`, as a contact.
Future<(FakeRelay, Client)> _setUp({
  Duration requestTimeout = _long,
  Duration retryFor = _long,
  Duration heartbeat = _long,
}) async {
  final relay = await FakeRelay.start();
  final store = MemoryStore();
  // Register with the default timeouts, so that a slow machine does not fail here.
  await (await Client.connect(relay.urls, 'me', store: store, crypto: OpenSslCrypto())).close();
  final client = await Client.connect(
    relay.urls,
    'me',
    store: store,
    crypto: OpenSslCrypto(),
    requestTimeout: requestTimeout,
    retryFor: retryFor,
    heartbeat: heartbeat,
  );
  afterTest(client.close);
  await client.addContact(client.contact);
  relay.calls.clear();
  return (relay, client);
}

Future<void> _sendToSelf(FakeRelay relay, Client client, String text) async {
  await client.send('me', text);
  relay.deliver({'sender_id': 'me', ...relay.callsTo('send').last.body});
}

Object _describe(Incoming item) => switch (item) {
  Message() => item.text,
  Unreadable() => item.reason,
  IncomingFile() => 'file',
  ContactRequest() => 'request',
  Receipt() => 'receipt for ${item.messageId}',
  GroupEvent() => 'group',
};

File _createFile(int size) =>
    File('${temporaryDirectory().path}/a.bin')
      ..writeAsBytesSync(Uint8List.fromList([for (var i = 0; i < size; i++) i % 251]));

Future<IncomingFile> _announce(FakeRelay relay, Client client) async {
  final {'message_id': id, 'announcement': announcement} = relay.callsTo('chunk').last.body;
  relay.deliver({
    'type': 'file',
    'sender_id': 'me',
    'file_id': 'f',
    'upload_id': id,
    'announcement': announcement,
  });
  return await client.messages().first as IncomingFile;
}

void clientTests() {
  _storeTests();
  _requestTests();
  _streamTests();
  _fileTests();
}

void _storeTests() {
  test('directory store keeps the first value, in a private file', () async {
    final store = DirectoryStore('${temporaryDirectory().path}/new');
    expect(await Future.wait([store.putIfAbsent('a', '1'), store.putIfAbsent('a', '2')]), [
      '1',
      '1',
    ]);
    expect(File('${store.path}/a').statSync().modeString(), 'rw-------');
    await store.delete('a');
    await store.delete('a');
    expect(await store.read('a'), null);
  });
  test('malformed secret is reported and kept', () async {
    final store = MemoryStore();
    await store.putIfAbsent('device.key', 'oops');
    final connect = Client.connect(
      ['http://127.0.0.1:1'],
      'me',
      store: store,
      crypto: OpenSslCrypto(),
    );
    await expectCode(connect, 'invalid_store');
    expect(await store.read('device.key'), 'oops');
  });
  test('contact key changes only after the contact is removed', () async {
    final (_, client) = await _setUp();
    final other = Contact('me', List.filled(32, 9), List.filled(32, 9), 'https://a.example');
    await expectCode(client.addContact(other.link), 'contact_conflict');
    await client.removeContact('me');
    await expectCode(client.send('me', 'a'), 'unknown_contact');
    await client.addContact(other.link);
    expect(await client.findContact('me'), other);
  });
}

void _requestTests() {
  test('send survives a silent node, a captive portal and a proxy error', () async {
    final (relay, client) = await _setUp(requestTimeout: const Duration(seconds: 1));
    relay.intercept = (call) => switch (relay.calls.indexOf(call) + 1) {
      1 => true,
      2 => call.respond(200, '<h1>Log in</h1>'),
      3 => call.respond(502, ''),
      _ => false,
    };
    await client.send('me', 'a');
    expect([...relay.calls.map((call) => call.node)], [0, 1, 0, 1]);
    expect({...relay.calls.map((call) => jsonEncode(call.body))}.length, 1);
  });
  test('send that fails can be repeated with the same bytes', () async {
    final (relay, client) = await _setUp();
    final problem = {'code': 'mailbox_full', 'detail': 'Full.'};
    relay.intercept = (call) => call.respond(429, problem, {'retry-after': '3600'});
    final error = await expectCode(client.send('me', 'a'), 'mailbox_full');
    expect([error.isTemporary, error.retryAfter], [true, const Duration(hours: 1)]);
    relay.intercept = (_) => false;
    await client.send('me', 'a', id: error.id);
    expect([...relay.calls.map((call) => call.body)], List.filled(2, relay.calls.first.body));
  });
  test('deadline also ends the sends that wait for a connection', () async {
    final (relay, client) = await _setUp(retryFor: _short);
    relay.intercept = (_) => true;
    await Future.wait([
      for (var i = 0; i < 100; i++) expectCode(client.send('me', 'a'), 'unreachable'),
    ]);
  });
  test('redirect is not followed', () async {
    final (relay, client) = await _setUp();
    relay.intercept = (call) => call.respond(303, '', {'location': relay.urls[1]});
    await expectCode(client.send('me', 'a'), 'redirected');
    expect(relay.calls.length, 1);
  });
  test('concurrent requests with a revoked key register once', () async {
    final (relay, client) = await _setUp();
    await client.send('me', 'a');
    final revoked = relay.calls.single.http.headers.value('authorization');
    relay.intercept = (call) =>
        call.http.headers.value('authorization') == revoked && call.respond(401, '');
    await Future.wait([for (var i = 0; i < 50; i++) client.send('me', 'a')]);
    expect(relay.callsTo('register').length, 1);
  });
  test('close fails unfinished and later requests', () async {
    final (relay, client) = await _setUp();
    relay.intercept = (_) => true;
    final sends = [for (var i = 0; i < 50; i++) expectCode(client.send('me', 'a'), 'closed')];
    await until(() => relay.calls.isNotEmpty);
    await client.close();
    await Future.wait([...sends, expectCode(client.send('me', 'a'), 'closed')]);
    expect(await client.messages().isEmpty, true);
  });
}

void _streamTests() {
  test('unreadable messages are reported and not acknowledged', () async {
    final (relay, client) = await _setUp();
    await _sendToSelf(relay, client, 'first');
    final valid = {...relay.mailbox.single}..remove('seq');
    for (final change in <Json>[
      {'sender_id': 'stranger'},
      {'content': 'aGk=', 'file_id': 'f', 'size': 1},
      {'message_id': 'other'},
      {'content_lost': true},
      {'content': '!'},
      {'type': 'file', 'file_id': '../f', 'announcement': valid['content']},
      {'type': 'file', 'file_id': 'f', 'size': 1},
      {'type': 'receipt', 'receipt_for': 'm', 'status': 'expired', 'timestamp': 1 << 62},
    ]) {
      relay.deliver({...valid, ...change});
    }
    expect(await client.messages().take(9).map(_describe).toList(), [
      'first',
      UnreadableReason.decryptionFailed,
      UnreadableReason.notEncrypted,
      UnreadableReason.decryptionFailed,
      UnreadableReason.contentLost,
      UnreadableReason.notEncrypted,
      UnreadableReason.contentLost,
      UnreadableReason.notEncrypted,
      'receipt for m',
    ]);
    expect(relay.callsTo('acknowledge').length, 0);
  });
  test('reconnect repeats no message', () async {
    final (relay, client) = await _setUp();
    await _sendToSelf(relay, client, 'acknowledged');
    await _sendToSelf(relay, client, 'pending');
    final items = <Object>[];
    await for (final item in client.messages()) {
      items.add(_describe(item));
      if (items.length == 1) await item.ack();
      if (items.length == 3) break;
      if (items.length == 2) {
        relay.sockets.removeLast().add('not JSON');
        await _sendToSelf(relay, client, 'new');
      }
    }
    expect(items, ['acknowledged', 'pending', 'new']);
    expect([...relay.callsTo('ws').map((call) => call.node)], [0, 1]);
    await until(() => relay.sockets.isEmpty);
  });
  test('contact added by the handler applies to the next message', () async {
    final (relay, client) = await _setUp();
    await _sendToSelf(relay, client, '1');
    await _sendToSelf(relay, client, '2');
    await client.removeContact('me');
    final items = <Object>[];
    await for (final item in client.messages().take(2)) {
      items.add(_describe(item));
      await Future<void>.delayed(_short);
      await client.addContact(client.contact);
    }
    expect(items, ['request', '2']);
  });
  test('slow handler keeps its connection, and a silent node loses it', () async {
    final (relay, client) = await _setUp(heartbeat: _short);
    await _sendToSelf(relay, client, 'a');
    final messages = StreamIterator(client.messages());
    await messages.moveNext();
    await Future<void>.delayed(_short * 4);
    final next = messages.moveNext();
    expect(relay.callsTo('ws').length, 1);
    relay.answersPings = false;
    await until(() => relay.callsTo('ws').length == 2);
    await client.close();
    expect(await next, false);
  });
  test('cancel interrupts a handshake and an idle connection', () async {
    final (relay, client) = await _setUp();
    relay.intercept = (_) => relay.calls.length == 1;
    for (final isReady in [() => relay.calls.isNotEmpty, () => relay.sockets.isNotEmpty]) {
      final subscription = client.messages().listen(null);
      await until(isReady);
      await subscription.cancel();
    }
    await until(() => relay.sockets.isEmpty);
    expect(relay.calls.length, 2);
  });
  test('stream continues after a rejected handshake', () async {
    final (relay, client) = await _setUp();
    await _sendToSelf(relay, client, 'a');
    relay.intercept = (call) => relay.callsTo('ws').length == 1 && call.respond(404, '');
    expect(_describe(await client.messages().first), 'a');
  });
  test('stream continues after a TCP reset', () async {
    final (relay, client) = await _setUp();
    await _sendToSelf(relay, client, 'a');
    relay.intercept = (call) => relay.callsTo('ws').length == 1 && call.upgradeAndReset();
    expect(_describe(await client.messages().first), 'a');
  });
  for (final (closeCode, code, registrations) in [
    (1002, 'protocol_error', 0),
    (3000, 'token_invalid', 1),
    (3003, 'device_banned', 0),
  ]) {
    test('repeated close code $closeCode ends the stream', () async {
      final (relay, client) = await _setUp();
      relay.rejectSocketsWith = closeCode;
      await expectCode(client.messages().first, code);
      expect(relay.callsTo('register').length, registrations);
    });
  }
}

void _fileTests() {
  // The header and the 8 tags add 166 bytes to a file of almost one chunk.
  for (final (size, chunks) in [(0, 1), (_chunkBytes - 166, 1), (_chunkBytes - 165, 2)]) {
    test('file of $size bytes is sent in $chunks chunks', () async {
      final (relay, client) = await _setUp();
      final file = _createFile(size);
      await client.sendFile('me', file);
      expect(relay.chunks.length, chunks);
      final target = File('${file.path}.copy');
      expect((await client.downloadFile(await _announce(relay, client), target)).name, 'a.bin');
      expect(target.readAsBytesSync(), file.readAsBytesSync());
      expect(file.parent.listSync().length, 2);
    });
  }
  test('changed file is never encrypted with the same key', () async {
    final (relay, client) = await _setUp();
    final file = _createFile(4 * _chunkBytes);
    void change(int done, int total) => file.openSync(mode: FileMode.append)
      ..setPositionSync(3 * _chunkBytes)
      ..writeStringSync('changed')
      ..closeSync();
    final error = await expectCode(client.sendFile('me', file, onProgress: change), 'file_changed');
    expect(relay.chunks.containsKey(3), false);
    final header = relay.chunks[0]!.sublist(0, 38);
    await expectCode(client.sendFile('me', file, uploadId: error.id), 'file_changed');
    await client.sendFile('me', file);
    expect('$header' == '${relay.chunks[0]!.sublist(0, 38)}', false);
  });
  test('corrupt partial download is discarded', () async {
    final (relay, client) = await _setUp();
    final file = _createFile(1000);
    await client.sendFile('me', file);
    final announcement = await _announce(relay, client);
    final target = File('${file.path}.copy');
    File('${target.path}.f.part').writeAsStringSync('garbage');
    await expectCode(client.downloadFile(announcement, target), 'decryption_failed');
    expect(file.parent.listSync().length, 1);
    final download = client.downloadFile(announcement, target);
    await expectCode(client.downloadFile(announcement, target), 'download_in_progress');
    await download;
    expect(target.readAsBytesSync(), file.readAsBytesSync());
  });
}
