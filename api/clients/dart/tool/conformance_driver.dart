// The driver for the conformance suite. `api/clients/conformance/README.md` describes the protocol.

import 'dart:convert';
import 'dart:io';

import 'package:heliograph/heliograph.dart';
import 'package:heliograph/mls.dart';

import '../example/openssl_crypto.dart';

typedef Json = Map<String, Object?>;

late Client client;
late DirectoryStore store;
late Groups groups;
final received = <String, Incoming>{};
final invitations = <String, GroupInvitation>{};

void emit(Json line) => print(jsonEncode(line));

void onProgress(int done, int total) => emit({'event': 'progress', 'done': done, 'total': total});

void onIncoming(Incoming item) {
  if (item is GroupEvent) return onGroupEvent(item);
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
    Receipt() || GroupEvent() => null,
  };
  if (fields != null) emit({...fields, 'message_id': item.id, 'sender': item.sender});
}

void onGroupEvent(GroupEvent item) {
  void report(String event, Json fields) =>
      emit({'event': event, 'group_id': item.group.id, ...fields});
  final origin = {'message_id': item.id, 'sender': item.sender};
  switch (item) {
    case GroupMessage():
      received[item.id] = item;
      report('group_message', {
        ...origin,
        'device': item.device,
        'data': base64.encode(item.bytes),
      });
    case GroupFile():
      received[item.id] = item;
      report('group_file', {...origin, 'name': item.name, 'size': item.size});
    case GroupInvitation():
      invitations[item.group.id] = item;
      report('group_invitation', {'sender': item.sender});
    case GroupUpdate():
      item.ack().ignore();
      report('group_update', {'kind': item.kind.code});
  }
}

Future<Json> handleGroups(Json request) async {
  String text(String name) => request[name] as String;
  List<String> users() => (request['users'] as List<Object?>).cast();
  Group group() => groups.get(text('group_id'));
  switch (request['op']) {
    case 'open_groups':
      groups = await client.openGroups(
        NativeMlsModule(
          '${Platform.environment['HELIOGRAPH_BIN_DIR']}/libheliograph_mls_bindings.so',
        ),
        DirectoryGroupStore('${store.path}/device.key.groups'),
      );
      return {'user': groups.user, 'contact': groups.contact};
    case 'group_create':
      return {'group_id': (await groups.create(users(), name: request['name'] as String?)).id};
    case 'group_add':
      await group().add(users());
    case 'group_remove':
      await group().remove(users());
    case 'group_leave':
      await group().leave();
    case 'group_update_keys':
      await group().updateKeys();
    case 'group_send':
      return {'message_id': await group().sendBytes(base64.decode(text('data')))};
    case 'group_send_file':
      return {'message_id': await group().sendFile(File(text('path')), onProgress: onProgress)};
    case 'group_download_file':
      final file = received[text('message_id')] as GroupFile;
      await file.download(File(text('path')), onProgress: onProgress);
      return {'name': file.name};
    case 'group_accept':
      await invitations[text('group_id')]!.accept();
    case 'group_ack':
      await received[text('message_id')]!.ack();
    case 'group_info':
      final info = await group().info();
      return {
        'status': info.status.name,
        'authenticator': info.authenticator,
        'members': {for (final member in info.members) member.user: member.devices},
      };
    case 'join_user':
      await groups.joinUser(text('link'));
    case 'add_device':
      await groups.addDevice(text('link'));
    case 'remove_device':
      await groups.removeDevice(text('device_id'));
    default:
      throw ArgumentError.value(request['op'], 'op');
  }
  return {};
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
      return handleGroups(request);
  }
  return {};
}

Future<void> main() async {
  await for (final line in stdin.transform(utf8.decoder).transform(const LineSplitter())) {
    final request = jsonDecode(line) as Json;
    try {
      emit({'result': await handle(request)});
    } catch (error) {
      final code = switch (error) {
        HeliographException() => error.code,
        ArgumentError() => 'invalid_argument',
        _ => '',
      };
      emit({
        'error': {'code': code, 'message': '$error'},
      });
    }
    // Return instead of calling `exit`, so that the suite notices a leaked socket or timer.
    if (request['op'] == 'close') return;
  }
  exit(0);
}
