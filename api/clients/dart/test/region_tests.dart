// Checks the choice of a node. The first two nodes stand for the client's own region.

import 'dart:async';
import 'dart:convert';

import 'package:heliograph/heliograph.dart';

import '../example/openssl_crypto.dart';
import 'fake_relay.dart';
import 'support.dart';

/// Returns a client whose requests never time out during a test, so that only a check can move it.
Future<(FakeRelay, Client)> _setUp({Duration heartbeat = const Duration(seconds: 60)}) async {
  final relay = await FakeRelay.start(nodes: 3);
  final client = await Client.connect(
    relay.urls,
    'me',
    store: MemoryStore(),
    crypto: OpenSslCrypto(),
    requestTimeout: const Duration(seconds: 60),
    heartbeat: heartbeat,
  );
  afterTest(client.close);
  await client.addContact(client.contact);
  relay.calls.clear();
  return (relay, client);
}

List<int> _nodes(Iterable<Call> calls) => [...calls.map((call) => call.node)];

void regionTests() {
  for (final isSilent in [true, false]) {
    test('send is repeated outside ${isSilent ? 'a silent' : 'an isolated'} region', () async {
      final (relay, client) = await _setUp();
      relay.intercept = (call) =>
          call.node < 2 &&
          (isSilent || !call.path.endsWith('status') || call.respond(200, {'status': 'degraded'}));
      await client.send('me', 'first');
      await client.send('me', 'second');
      final sends = relay.callsTo('send');
      expect(_nodes(sends), [0, 2, 2]);
      expect(jsonEncode(sends[1].body), jsonEncode(sends[0].body));
      expect(relay.probes.last.http.headers.value('authorization'), null);
    });
  }
  for (final status in [200, 429]) {
    test('slow node whose probe returns $status is not abandoned', () async {
      final (relay, client) = await _setUp();
      relay.intercept = (call) {
        if (call.path.endsWith('status')) return call.respond(status, {'status': 'online'});
        Timer(const Duration(seconds: 2), () => call.respond(202, {'message_id': 'm'}));
        return true;
      };
      await client.send('me', 'a');
      expect(_nodes(relay.calls), [0]);
      expect([..._nodes(relay.probes).toSet()], [0]);
    });
  }
  test('rate limit is no reason to move', () async {
    final (relay, client) = await _setUp();
    relay.intercept = (call) => relay.callsTo(call.path).length < 3 && call.respond(429, '');
    await client.send('me', 'a');
    afterTest(client.messages().listen(null).cancel);
    await until(() => relay.sockets.isNotEmpty);
    expect(_nodes(relay.calls), List.filled(6, 0));
  });
  test('idle stream leaves a silent region', () async {
    final (relay, client) = await _setUp(heartbeat: const Duration(seconds: 6));
    afterTest(client.messages().listen(null).cancel);
    await until(() => relay.sockets.isNotEmpty);
    relay
      ..answersPings = false
      ..intercept = (call) => call.node < 2;
    await until(() => relay.callsTo('ws').length == 2);
    expect(_nodes(relay.callsTo('ws')), [0, 2]);
  });
  test('client returns with its stream after two good probes', () async {
    final (relay, client) = await _setUp(heartbeat: const Duration(milliseconds: 600));
    relay.intercept = (call) =>
        (call.path.endsWith('status')
            ? [2, 4].contains(relay.probes.length)
            : relay.calls.length == 1) &&
        call.respond(503, '');
    await client.send('me', 'away');
    afterTest(client.messages().listen(null).cancel);
    await until(() => relay.callsTo('ws').length == 2);
    await client.send('me', 'back');
    expect(_nodes(relay.probes), List.filled(6, 0));
    expect(_nodes(relay.calls), [0, 1, 1, 0, 0]);
  });
}
