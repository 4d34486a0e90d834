import 'dart:convert';
import 'dart:io';

import '../bytes.dart';
import '../exception.dart';
import '../progress.dart';
import 'engine.dart';
import 'files.dart';
import 'host.dart';
import 'info.dart';

/// Returns the app's interface to [engine].
Groups groupsOf(Engine engine) => Groups._(engine);

/// The groups of one device, and the devices of its user.
///
/// Calls run one at a time, in the order in which the app made them.
final class Groups {
  Groups._(this._engine);

  final Engine _engine;

  /// The id of this device's user. It is the device's own id, unless it has called [joinUser].
  String get user => _engine.user.id;

  /// The contact link of this device's user, with which others add the user to groups.
  String get contact => _engine.user.link;

  /// Creates a group with the contacts [users], and with all devices of this device's user.
  ///
  /// Fails like [Group.add], and then leaves the new group again.
  Future<Group> create(Iterable<String> users, {String? name}) async {
    final command = {'op': 'create', 'users': users.toList(), 'name': name};
    return get(parseGroupInfo(await _engine.run(command)).id);
  }

  /// Returns the group with this [id]. If there is none, its methods fail with `group_not_found`.
  Group get(String id) => Group._(_engine, id);

  /// Returns the groups and invitations, as this device last saw them.
  Future<List<({Group group, GroupInfo info})>> list() async => [
    for (final info in (await _engine.run({'op': 'list'}) as List<Object?>).map(parseGroupInfo))
      (group: get(info.id), info: info),
  ];

  /// Returns the devices of this device's user, starting with this device.
  ///
  /// A device is active once both [joinUser] and [addDevice] have taken effect.
  Future<List<({String id, bool isActive})>> devices() async => [
    for (final device in (await _engine.run({'op': 'devices'}) as List<Object?>).cast<Json>())
      (id: device['id'] as String, isActive: device['is_active'] as bool),
  ];

  /// Makes this new device a device of the user whose [contact] is [userLink].
  ///
  /// One of the user's devices must call [addDevice], before or after this call.
  Future<void> joinUser(String userLink) => _engine.run({'op': 'join_user', 'link': userLink});

  /// Adds the device whose `Client.contact` is [deviceLink] to this user and to the user's groups.
  ///
  /// That device must call [joinUser]. It can read only the messages that are sent afterward.
  Future<void> addDevice(String deviceLink) =>
      _engine.run({'op': 'add_device', 'link': deviceLink});

  /// Removes another device of this user from all groups. The device cannot be added again.
  Future<void> removeDevice(String id) => _engine.run({'op': 'remove_device', 'device_id': id});

  /// Reads all groups, sends unsent messages, publishes key packages and replaces old keys.
  ///
  /// While the app listens to `Client.messages`, the client does this by itself.
  Future<void> sync() => _engine.run({'op': 'sync'});

  /// Fails unfinished calls with the code `closed`, and completes when the store is unlocked.
  Future<void> close() => _engine.close();
}

/// A conversation between users, each of whom may have several devices.
final class Group {
  Group._(this._engine, this.id);

  final Engine _engine;

  /// The group's id.
  final String id;

  /// Returns the group's name, members and status, as this device last saw them.
  Future<GroupInfo> info() async => parseGroupInfo(await _run('info'));

  /// Encrypts and sends [text] as UTF-8. See [sendBytes] for the details.
  Future<String> send(String text, {String? id}) => sendBytes(utf8.encode(text), id: id);

  /// Encrypts and sends up to 40 KiB, and returns the message id once the relay has accepted it.
  ///
  /// After a temporary error, the message stays in the store, and the client sends it later. To
  /// wait for that, repeat the call with [HeliographException.id] as [id].
  Future<String> sendBytes(List<int> bytes, {String? id}) =>
      _send(id, (id) => _run('send', {'id': id, 'data': base64.encode(bytes)}));

  /// Encrypts and uploads [file] once for all members, and returns the message id.
  ///
  /// The members see [name], which defaults to the last component of the file's path. After an
  /// error, repeat the call with [HeliographException.id] as [id]. The upload then starts from the
  /// beginning, and the members get the file only once.
  Future<String> sendFile(File file, {String? name, String? id, ProgressCallback? onProgress}) =>
      _send(id, (id) async {
        // This check saves uploading a file that cannot be sent.
        if ((await info()).status != GroupStatus.active) {
          const message = 'This device is not a member of the group. Ask a member to add it.';
          throw const HeliographException('not_a_member', message);
        }
        final fileName = name ?? file.uri.pathSegments.last;
        final upload = await uploadGroupFile(_engine, file, fileName, onProgress);
        await _run('send_file', {'id': id, 'upload': upload});
      });

  /// Adds the contacts [users] with all their devices. Either all users are added or none.
  ///
  /// Fails with `unknown_contact`, `no_key_package`, `not_accepted` or `contact_conflict` for the
  /// first user that cannot be added.
  Future<GroupInfo> add(Iterable<String> users) async =>
      parseGroupInfo(await _run('add', {'users': users.toList()}));

  /// Removes [users]. Their devices cannot read anything that is sent afterward.
  Future<GroupInfo> remove(Iterable<String> users) async =>
      parseGroupInfo(await _run('remove', {'users': users.toList()}));

  /// Replaces this device's keys now. In an active group, the client does this once a week.
  Future<GroupInfo> updateKeys() async => parseGroupInfo(await _run('update_keys'));

  /// Leaves the group with all devices of this device's user.
  Future<void> leave() => _run('leave');

  @override
  bool operator ==(Object other) => other is Group && other._engine == _engine && other.id == id;

  @override
  int get hashCode => id.hashCode;

  Future<Object?> _run(String op, [Json fields = const {}]) =>
      _engine.run({'op': op, 'group_id': id, ...fields});

  Future<String> _send(String? chosenId, Future<void> Function(String id) send) async {
    final messageId = chosenId ?? toHex(randomBytes(16));
    await withIdOnError(messageId, () => send(messageId));
    return messageId;
  }
}
