// The driver for the conformance suite. `api/clients/conformance/README.md` describes the protocol.

import 'dart:convert';
import 'dart:io';

import 'package:heliograph/heliograph.dart';

import '../example/openssl_crypto.dart';

typedef Json = Map<String, Object?>;

late Client client;
late Store store;
final received = <String, Incoming>{};

void emit(Json line) => print(jsonEncode(line));

void onProgress(int done, int total) => emit({'event': 'progress', 'done': done, 'total': total});

void onIncoming(Incoming item) {
  received[item.id] = item;
  final fields = switch (item) {
    Message() => {
      'event': 'message',
      'data': base64.encode(item.bytes),
      'sent_at_ms': item.sentAt.millisecondsSinceEpoch,
    },
    Unreadable() => {'event': 'unreadable', 'reason': item.reason.code},
    IncomingFile() => {
      'event': 'file',
      'name': item.name,
      'size': item.size,
      'sent_at_ms': item.sentAt.millisecondsSinceEpoch,
    },
    ContactRequest() => {'event': 'contact_request', 'link': item.link},
    Receipt() => null,
  };
  if (fields != null) emit({...fields, 'message_id': item.id, 'sender': item.sender});
}

Future<Json> handle(Json request) async {
  String text(String name) => request[name] as String;
  switch (request['op']) {
    case 'connect':
      final heartbeat = request['heartbeat_seconds'] as num? ?? 30;
      client = await Client.connect(
        (request['urls'] as List<Object?>).cast(),
        text('device_id'),
        store: store = DirectoryStore(text('store')),
        crypto: OpenSslCrypto(),
        heartbeat: const Duration(seconds: 1) * heartbeat,
      );
      return {'contact': client.contact};
    case 'add_contact':
      await client.addContact(text('link'));
    case 'send':
      final id = request['message_id'] as String?;
      final content = base64.decode(text('data'));
      return {'message_id': await client.sendBytes(text('to'), content, id: id)};
    case 'listen':
      client.messages().listen(
        onIncoming,
        onError: (Object error) => emit({'event': 'stream_error', 'message': '$error'}),
      );
    case 'ack':
      await received[text('message_id')]!.ack();
    case 'accept':
      onIncoming(await (received[text('message_id')] as ContactRequest).accept());
    case 'block':
      await (received[text('message_id')] as ContactRequest).block();
    case 'send_file':
      final name = 'upload-${Uri.encodeComponent(text('upload_id'))}';
      final fileId = await client.sendFile(
        text('to'),
        File(text('path')),
        uploadId: await store.putIfAbsent(name, Client.newUploadId()),
        onProgress: onProgress,
      );
      return {'file_id': fileId};
    case 'download_file':
      final file = received[text('message_id')] as IncomingFile;
      final result = await client.downloadFile(file, File(text('path')), onProgress: onProgress);
      return {'name': result.name};
    case 'close':
      await client.close();
    default:
      throw ArgumentError.value(request['op'], 'op');
  }
  return {};
}

Future<void> main() async {
  await for (final line in stdin.transform(utf8.decoder).transform(const LineSplitter())) {
    final request = jsonDecode(line) as Json;
    try {
      emit({'result': await handle(request)});
    } catch (error) {
      final code = error is HeliographException ? error.code : '';
      emit({
        'error': {'code': code, 'message': '$error'},
      });
    }
    // Return instead of calling `exit`, so that the suite notices a leaked socket or timer.
    if (request['op'] == 'close') return;
  }
  exit(0);
}
