// Checks the error codes, certificate errors, signals and device settings that all SDKs share.

import 'dart:convert';
import 'dart:io';

import 'package:heliograph/heliograph.dart';

import '../example/openssl_crypto.dart';
import 'fake_relay.dart';
import 'support.dart';

Future<Client> _connect(List<String> urls, String id, {Store? store, String? recoveryCode}) async {
  final client = await Client.connect(
    urls,
    id,
    store: store ?? MemoryStore(),
    crypto: OpenSslCrypto(),
    recoveryCode: recoveryCode,
    // A client that retried would exceed the test's timeout.
    retryFor: const Duration(minutes: 10),
  );
  afterTest(client.close);
  return client;
}

Future<String> _startSelfSigned() async {
  final file = '${temporaryDirectory().path}/server.pem';
  const command = 'req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=test';
  final result = await Process.run('openssl', [
    ...command.split(' '),
    '-keyout',
    file,
    '-out',
    file,
  ]);
  expect(result.exitCode, 0);
  final context = SecurityContext()
    ..useCertificateChain(file)
    ..usePrivateKey(file);
  final server = await HttpServer.bindSecure(InternetAddress.loopbackIPv4, 0, context);
  server.listen((_) {}, onError: (Object _) {});
  afterTest(() => server.close(force: true));
  return 'https://127.0.0.1:${server.port}';
}

List<String> _matches(String pattern, String text) => [
  for (final match in RegExp(pattern, multiLine: true).allMatches(text)) match[1]!,
];

void sharedFeatureTests() {
  _errorTests();
  _settingTests();
  _contactTests();
}

void _errorTests() {
  test('error codes match the reference', () async {
    String reference(String name) => File('../../../docs/reference/$name').readAsStringSync();
    expect(errorCodes, _matches(r'^\| `(\w+)` \|', reference('sdks.md').split('\n## Errors\n')[1]));
    final source = Directory(
      'lib/src',
    ).listSync(recursive: true).whereType<File>().map((file) => file.readAsStringSync());
    final used = _matches(r"HeliographException\(\s*'(\w+)'", source.join());
    expect(used.isEmpty, false);
    final known = {...errorCodes, ..._matches(r'`(\w+)`', reference('errors.md'))};
    final reasons = UnreadableReason.values.map((reason) => reason.code);
    expect({...used, ...reasons}.difference(known).toList(), <String>[]);
  });
  test('certificate error fails requests and streams without retries', () async {
    final urls = [await _startSelfSigned(), await _startSelfSigned()];
    final store = MemoryStore();
    await expectCode(_connect(urls, 'a', store: store), 'certificate_invalid');
    await _connect([...urls, ...(await FakeRelay.start()).urls], 'a', store: store);
    final client = await _connect(urls, 'a', store: store);
    await expectCode(client.messages().first, 'certificate_invalid');
  });
}

void _settingTests() {
  test("settings use the relay's endpoints", () async {
    final relay = await FakeRelay.start(nodes: 1);
    final client = await _connect(relay.urls, 'a');
    relay.calls.clear();
    final servers = [
      {'urls': 'stun:s'},
    ];
    relay.intercept = (call) => call.respond(200, {
      'success': true,
      'push_key': 'p',
      'accept': 'known',
      'capabilities': {'ice_servers': servers},
    });
    await client.approveContact('b');
    await client.blockContact('b');
    await client.resetContact('b');
    await expectError<ArgumentError>(client.resetContact('policy'));
    await client.setSenderPolicy(SenderPolicy.listed);
    expect(await client.senderPolicy(), SenderPolicy.known);
    expect(await client.pushKey(), 'p');
    await client.subscribePush('e', p256dh: 'B', auth: 'A');
    await client.unsubscribePush();
    expect(await client.iceServers(), servers);
    expect(
      [for (final call in relay.calls) '${call.http.method} ${call.path} ${call.body}'],
      [
        'PUT /api/v1/contacts/b {state: approved}',
        'PUT /api/v1/contacts/b {state: blocked}',
        'DELETE /api/v1/contacts/b {}',
        'PUT /api/v1/contacts/policy {accept: listed}',
        'GET /api/v1/contacts/policy {}',
        'GET /api/v1/push {}',
        'PUT /api/v1/push {endpoint: e, keys: {p256dh: B, auth: A}}',
        'DELETE /api/v1/push {}',
      ],
    );
  });
  test('recovery code is set with a proof and is sent on registration', () async {
    final relay = await FakeRelay.start();
    relay.intercept = (call) =>
        call.path.endsWith('recovery') && call.respond(200, {'success': true});
    final client = await _connect(relay.urls, 'a');
    final first = await client.createRecoveryCode();
    expect(relay.calls.last.body['new_code'], first);
    expect([...relay.calls.last.body.keys], ['new_code', 'challenge', 'public_key', 'signature']);
    final second = await client.createRecoveryCode(currentCode: first);
    expect(relay.calls.last.body, {'new_code': second, 'recovery_code': first});
    await _connect(relay.urls, 'a', recoveryCode: second);
    expect(relay.calls.last.body['recovery_code'], second);
  });
}

void _contactTests() {
  test('saved contacts are listed in order', () async {
    final relay = await FakeRelay.start();
    for (final store in [MemoryStore(), DirectoryStore(temporaryDirectory().path)]) {
      final client = await _connect(relay.urls, 'a', store: store);
      for (final id in ['d', 'c', 'b']) {
        await client.addContact((await _connect(relay.urls, id)).contact);
      }
      await client.removeContact('c');
      expect([for (final contact in await client.listContacts()) contact.deviceId], ['b', 'd']);
    }
  });
  test('only authentic and current signals arrive', () async {
    final relay = await FakeRelay.start(nodes: 1);
    final events = <String?>[];
    final client = await Client.connect(
      relay.urls,
      'me',
      store: MemoryStore(),
      crypto: OpenSslCrypto(),
      onSignal: (sender, bytes) => events.add('$sender ${utf8.decode(bytes)}'),
      onConnectionChange: events.add,
    );
    afterTest(client.close);
    await client.addContact(client.contact);
    expect(await client.sendSignal('me', [0]), false);
    final subscription = client.messages().listen((_) {});
    await until(() => events.isNotEmpty);
    expect(await client.sendSignal('me', utf8.encode('expired'), type: SignalType.offer), true);
    await client.sendSignal('me', utf8.encode('current'));
    await until(() => relay.signals.length == 2);
    final [expired, current] = relay.signals;
    expect(expired['signal_type'], 'offer');
    for (final frame in [
      {...expired, 'offer_expires_ms': 1},
      {...expired, 'signal_id': 'x'},
      current,
    ]) {
      relay.sockets.single.add(jsonEncode({...frame, 'sender_id': 'me'}));
    }
    await until(() => events.length == 2);
    await subscription.cancel();
    await until(() => events.length == 3);
    expect(events, [relay.urls.single, 'me current', null]);
  });
}
