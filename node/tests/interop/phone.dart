/// A MOSA client written only from the published specification, on `dart:io` like the stock app.
///
/// Usage: dart phone.dart GATEWAY_URL CA_FILE [SPEEDUP]
///
/// Without SPEEDUP, the script makes every call of the specification. With SPEEDUP, it transfers
/// long messages over a 64 kbit/s link with a Ping interval of 10 s, that many times faster.
library;

import 'dart:async';
import 'dart:collection';
import 'dart:convert';
import 'dart:io';
import 'dart:math';
import 'dart:typed_data';

typedef Json = Map<String, dynamic>;

const timeout = Duration(minutes: 3);
final http = HttpClient();
final random = Random();
late final Uri gateway;

void expect(Object? actual, Object? expected, String what) {
  if (jsonEncode(actual) == jsonEncode(expected)) return;
  String short(Object? value) => '$value'.substring(0, min('$value'.length, 200));
  throw StateError('$what: expected ${short(expected)}, got ${short(actual)}');
}

Uint8List randomBytes(int length) =>
    Uint8List.fromList(List.generate(length, (_) => random.nextInt(256)));

String ciphertext([int length = 48]) => base64Encode(randomBytes(length));

/// Makes a request. Like many Flutter apps, it sends a chunked body, adds a charset to the content
/// type and computes the timestamp with a division that leaves a fraction.
///
/// https://github.com/dart-lang/http/issues/184
Future<(int, dynamic)> request(String path, {String? key, Json? body, bool chunked = false}) async {
  final url = gateway.resolve('/api/v1/$path');
  final request = await http.openUrl(body == null ? 'GET' : 'POST', url);
  request.headers
    ..contentType = ContentType.json
    ..set('Accept', 'application/json')
    ..set('X-MOSA-Timestamp', DateTime.now().millisecondsSinceEpoch / 1000);
  if (key != null) request.headers.set('Authorization', 'Bearer $key');
  if (body != null) request.write(jsonEncode(body));
  if (chunked) {
    request.headers.chunkedTransferEncoding = true;
    await request.addStream(const Stream.empty());
  }
  final response = await request.close();
  expect(response.headers.contentType?.charset, 'utf-8', 'charset of $path');
  return (response.statusCode, jsonDecode(await utf8.decodeStream(response)));
}

Future<dynamic> call(String path, {String? key, Json? body}) async {
  final (status, json) = await request(path, key: key, body: body);
  if (status >= 300) throw StateError('$path: $status $json');
  return json;
}

Future<Uri> websocketUrl() async {
  final status = await call('gateway/status');
  expect([status['status'], status['version']], ['online', '1.0'], 'status');
  expect(status['capabilities']['websocket_enabled'], true, 'websocket_enabled');
  return Uri.parse(status['capabilities']['websocket_url']);
}

class Phone {
  Phone(this.id, this.key);

  final String id;
  final String key;

  static Future<Phone> register() async {
    final id = '${random.nextInt(1 << 32)}';
    final body = {'device_id': id, 'public_key': ciphertext(32)};
    return Phone(id, (await call('auth/register', body: body))['api_key']);
  }

  Future<void> post(String path, Json body) async =>
      expect((await call(path, key: key, body: body))['success'], true, path);

  Future<void> send(Phone to, Object id, String content) => post('messages/send', {
    'recipient_id': to.id,
    'content': content,
    'message_id': id,
    'priority': 'normal',
  });

  Future<void> sendChunks(Object id, List<Uint8List> chunks, {int? stopAfter}) async {
    for (final (index, chunk) in chunks.indexed.take(stopAfter ?? chunks.length)) {
      await post('files/chunk', {
        'message_id': id,
        'chunk_index': index,
        'total_chunks': chunks.length,
        'chunk_data': base64Encode(chunk),
        'is_last': index == chunks.length - 1,
      });
    }
  }

  /// Polls until exactly `count` messages are pending, then acknowledges and returns them.
  Future<List<dynamic>> receive(int count) async {
    List<dynamic> messages = await call('messages/receive/$id', key: key);
    for (var attempt = 0; attempt < 200 && messages.length != count; attempt++) {
      await Future<void>.delayed(const Duration(milliseconds: 100));
      messages = await call('messages/receive/$id', key: key);
    }
    expect(messages.length, count, 'number of pending messages');
    final ids = [for (final message in messages) message['message_id']];
    if (count > 0) await post('messages/acknowledge', {'message_ids': ids});
    return messages;
  }

  /// Receives `count` messages, and checks the content of the one file among them.
  Future<void> expectFile(Iterable<Uint8List> chunks, {required int count}) async {
    final file = (await receive(count)).singleWhere((message) => message['type'] == 'file');
    final request = await http.getUrl(Uri.parse(file['url']));
    request.headers.set('Authorization', 'Bearer $key');
    String join(Iterable<List<int>> parts) => base64Encode([for (final part in parts) ...part]);
    expect(join(await (await request.close()).toList()), join(chunks), 'file content');
  }

  Future<Connection> connect([Uri? url]) async {
    final connection = Connection(await WebSocket.connect('${url ?? await websocketUrl()}'));
    connection.send({'type': 'auth', 'token': key});
    await connection.next('auth_success');
    return connection;
  }
}

class Connection {
  Connection(this.socket) {
    // Listen without pausing, because a paused socket does not handle Pings and Pongs.
    socket.listen(_received.add, onError: _received.addError, onDone: _received.close);
  }

  final WebSocket socket;
  final _received = StreamController<dynamic>();
  late final _frames = StreamIterator(_received.stream);

  void send(Json frame) => socket.add(jsonEncode(frame));

  /// Returns the next frame of the given type, and skips all other frames except errors.
  Future<Json> next(String type) async {
    while (await _frames.moveNext()) {
      final Json frame = jsonDecode(_frames.current);
      if (frame['type'] == type) return frame;
      if (frame['type'] == 'error') throw StateError('$frame');
    }
    throw StateError('closed with ${socket.closeCode} while waiting for $type');
  }

  Future<void> close() async {
    await socket.close();
    while (await _frames.moveNext()) {}
  }
}

/// Starts a proxy to `target` that forwards a fixed number of bytes per second in each direction.
/// It buffers everything else, which is the worst that a mobile network can do.
Future<Uri> slowLink(Uri target, int bytesPerSecond) async {
  void forward(Socket from, Socket to) {
    final queue = Queue<int>();
    from.listen(queue.addAll, onError: (_) {});
    to.done.ignore();
    Timer.periodic(const Duration(milliseconds: 50), (_) {
      to.add(List.generate(min(queue.length, bytesPerSecond ~/ 20), (_) => queue.removeFirst()));
    });
  }

  final server = await ServerSocket.bind(InternetAddress.loopbackIPv4, 0);
  server.listen((phone) async {
    final node = await Socket.connect(target.host, target.port);
    forward(phone, node);
    forward(node, phone);
  });
  return target.replace(port: server.port);
}

Future<void> restMessages(Phone alice, Phone bob) async {
  final content = ciphertext();
  await alice.send(bob, 'rest', content);
  final [message] = await bob.receive(1);
  expect([message['sender_id'], message['content']], [alice.id, content], 'REST message');
  await bob.receive(0);
}

Future<void> websocketFrames(Phone alice, Phone bob) async {
  final (caller, callee) = (await alice.connect(), await bob.connect());
  // The second message is close to the size limit, and arrives in fragments.
  // https://github.com/blackhorse-one/stomp_dart_client/issues/57
  for (final content in [ciphertext(), ciphertext(700000)]) {
    caller.send({'type': 'message', 'recipient_id': bob.id, 'content': content});
    await caller.next('accepted');
    expect((await callee.next('message'))['content'], content, 'WebSocket message');
  }
  for (final type in ['video_signal', 'audio_stream']) {
    final data = ciphertext(20000);
    callee.send({'type': type, 'recipient_id': alice.id, 'data': data});
    final frame = await caller.next(type);
    expect([frame['sender_id'], frame['data']], [bob.id, data], type);
  }
  await Future.wait([caller.close(), callee.close()]);
}

Future<void> files(Phone alice, Phone bob) async {
  final photo = randomBytes(300000);
  await alice.post('files/send', {
    'recipient_id': bob.id,
    'message_id': 'photo',
    'file_name': 'море.jpg',
    'file_data': base64Encode(photo),
  });
  await bob.expectFile([photo], count: 1);
  // Chunks name no recipient. The recipient of the message with the same id gets the file.
  final video = List.generate(3, (_) => randomBytes(200000));
  await alice.sendChunks('video', video);
  await alice.send(bob, 'video', ciphertext());
  await bob.expectFile(video, count: 2);
}

/// The app is killed during an upload. It then encrypts the file again and starts over.
Future<void> restartedUploads(Phone alice, Phone bob) async {
  for (final (id, count) in [('same chunk size', 3), ('smaller chunks', 6)]) {
    await alice.sendChunks(id, List.generate(3, (_) => randomBytes(6000)), stopAfter: 2);
    final chunks = List.generate(count, (_) => randomBytes(18000 ~/ count));
    await alice.sendChunks(id, chunks);
    await alice.send(bob, id, ciphertext());
    await bob.expectFile(chunks, count: 2);
  }
}

Future<void> looseTypes(Phone alice, Phone bob) async {
  final (id, data) = (DateTime.now().microsecondsSinceEpoch, randomBytes(100));
  await alice.post('files/chunk', {
    'message_id': id,
    'chunk_index': '0',
    'total_chunks': '1',
    'chunk_data': '${Uri.dataFromBytes(data)}',
    'is_last': 1,
  });
  await alice.send(bob, id, ciphertext());
  await bob.expectFile([data], count: 2);

  final connection = await alice.connect();
  final ids = {'recipient_id': int.parse(bob.id), 'message_id': 7};
  connection.send({'type': 'message', ...ids, 'content': ciphertext(), 'timestamp': id / 1e6});
  expect((await bob.receive(1)).single['message_id'], '7', 'numeric id');
  await connection.close();
}

/// An app that moves to the background sends its last messages and closes at once.
///
/// https://github.com/dart-lang/sdk/issues/26547
Future<void> messagesBeforeClose(Phone alice, Phone bob) async {
  final connection = await alice.connect();
  final contents = [ciphertext(100000), ...List.generate(20, (_) => ciphertext())];
  for (final content in contents) {
    connection.send({'type': 'message', 'recipient_id': bob.id, 'content': content});
  }
  await connection.close();
  final messages = await bob.receive(contents.length);
  expect([for (final message in messages) message['content']], contents, 'last messages');
}

/// The app must learn why the gateway closes the connection.
///
/// https://github.com/websockets/ws/issues/710
Future<void> errorBeforeClose() async {
  final socket = await WebSocket.connect('${await websocketUrl()}');
  socket.add(jsonEncode({'type': 'auth', 'token': 'wrong'}));
  socket.add(jsonEncode({'type': 'message', 'recipient_id': 'x', 'content': ciphertext(100000)}));
  final types = await socket.map((text) => jsonDecode(text)['type']).toList();
  expect([...types, socket.closeCode], ['auth_error', 3000], 'rejected connection');
}

/// `dart:io` can send a GET request with an empty chunked body. The pooled connection must still
/// work afterward.
///
/// https://github.com/dart-lang/sdk/issues/60333
Future<void> chunkedGet(Phone bob) async {
  for (var round = 0; round < 3; round++) {
    final (status, json) = await request('messages/receive/${bob.id}', key: bob.key, chunked: true);
    expect([status, json], [200, <Json>[]], 'GET with a chunked body');
  }
}

/// The app must see why an upload failed, and its next request must not fail as well.
///
/// https://github.com/softwaremill/tapir/pull/5299
Future<void> oversizedUpload(Phone alice, Phone bob) async {
  final body = {'recipient_id': bob.id, 'message_id': 'large', 'file_data': 'A' * (8 << 20)};
  expect((await request('files/send', key: alice.key, body: body)).$1, 413, 'oversized upload');
  await alice.send(bob, 'after the upload', ciphertext());
  await bob.receive(1);
}

Future<void> everyCall() async {
  final (alice, bob) = (await Phone.register(), await Phone.register());
  await restMessages(alice, bob);
  await files(alice, bob);
  await restartedUploads(alice, bob);
  await looseTypes(alice, bob);
  await messagesBeforeClose(alice, bob);
  await errorBeforeClose();
  await chunkedGet(bob);
  await oversizedUpload(alice, bob);
  await websocketFrames(alice, bob);
}

/// One phone downloads and another uploads 300 KB, each followed by a short message.
Future<void> longMessages(int speedup) async {
  final url = await slowLink(await websocketUrl(), 8000 * speedup);
  final contents = [ciphertext(300000), ciphertext()];
  final [fast, friend, downloader, uploader] = [for (var n = 0; n < 4; n++) await Phone.register()];
  Future<Connection> connect(Phone phone) async =>
      (await phone.connect(url))..socket.pingInterval = const Duration(seconds: 10) ~/ speedup;

  Future<void> download() async {
    for (final (id, content) in contents.indexed) {
      await fast.send(downloader, '$id', content);
    }
    final connection = await connect(downloader);
    // The phone can still send while it downloads.
    connection.send({'type': 'message', 'recipient_id': friend.id, 'content': ciphertext()});
    await friend.receive(1);
    for (final content in contents) {
      expect((await connection.next('message'))['content'], content, 'downloaded message');
    }
  }

  Future<void> upload() async {
    final connection = await connect(uploader);
    for (final content in contents) {
      connection.send({'type': 'message', 'recipient_id': fast.id, 'content': content});
    }
    // This fails if the client gives up on the connection during the upload.
    await connection.next('accepted');
    expect([for (final message in await fast.receive(2)) message['content']], contents, 'upload');
  }

  await (download(), upload()).wait;
}

Future<void> main(List<String> arguments) async {
  gateway = Uri.parse(arguments[0]);
  if (gateway.isScheme('https'))
    SecurityContext.defaultContext.setTrustedCertificates(arguments[1]);
  await (arguments.length > 2 ? longMessages(int.parse(arguments[2])) : everyCall()).timeout(
    timeout,
  );
  print('passed');
  // The proxy and the idle connections would keep the process running.
  exit(0);
}
