part of 'incoming.dart';

/// Something that happened in a group. It stays in the group store until the app calls [ack].
sealed class GroupEvent extends Incoming {
  GroupEvent._(this._engine, this._event)
    : group = groupsOf(_engine).get(_event['group_id'] as String),
      super._((
        id: _event['id'] as String? ?? '${_event['group_id']}/${_event['seq']}',
        sender: _event['sender'] as String? ?? '',
        ack: () => _engine.run({
          'op': 'acknowledge',
          'group_id': _event['group_id'],
          'seqs': [_event['seq']],
        }),
      ));

  final Engine _engine;
  final Json _event;

  /// The group in which the event happened.
  final Group group;
}

/// Decodes an event of the MLS module.
GroupEvent parseGroupEvent(Engine engine, Json event) => switch (event['type']) {
  'message' => GroupMessage._(engine, event),
  'file' => GroupFile._(engine, event),
  'invitation' => GroupInvitation._(engine, event),
  _ => GroupUpdate._(engine, event),
};

/// A decrypted message, which is proven to come from a device of the user [sender].
final class GroupMessage extends GroupEvent {
  GroupMessage._(super.engine, super.event) : super._();

  /// The content of the message.
  late final Uint8List bytes = base64.decode(_event['data'] as String);

  /// The content as UTF-8 text. Invalid bytes become the replacement character U+FFFD.
  String get text => utf8.decode(bytes, allowMalformed: true);

  /// The id of the sender's device.
  String get device => _event['device'] as String;

  /// The time of sending, by the sender's clock.
  DateTime get sentAt => _groupTime(_event);
}

/// A file that is proven to come from a device of the user [sender].
final class GroupFile extends GroupEvent {
  GroupFile._(super.engine, super.event) : super._();

  Json get _file => _event['file'] as Json;

  /// The name that the sender gave the file. Never use it as a path, because it can be any text.
  String get name => _file['name'] as String;

  /// The size of the decrypted file, in bytes.
  int get size => _file['size'] as int;

  /// The id of the sender's device.
  String get device => _event['device'] as String;

  /// The time of sending, by the sender's clock.
  DateTime get sentAt => _groupTime(_event);

  /// Downloads and decrypts the file. Creates or replaces [target] only after the whole file has
  /// been authenticated.
  ///
  /// Call [ack] afterward, which deletes the file's key from the store.
  Future<void> download(File target, {ProgressCallback? onProgress}) =>
      downloadGroupFile(_engine, group.id, _file, target, onProgress);
}

/// A user who is not a contact has added this device to a group.
///
/// Nothing proves that [link] belongs to the user whom [sender] suggests. The methods [accept],
/// [decline] and [block] also acknowledge the event. After only [ack], the invitation stays open,
/// and the app can still decline it with [Group.leave].
final class GroupInvitation extends GroupEvent {
  GroupInvitation._(super.engine, super.event) : super._();

  /// The contact link that [accept] saves.
  String get link => _event['link'] as String;

  /// Joins the group, and saves the inviting user as a contact.
  Future<Group> accept() async {
    // The module returns no link if an earlier call was interrupted after this command.
    final inviter = await _run('accept') as String? ?? link;
    await _engine.contacts.add(inviter);
    await ack();
    return group;
  }

  /// Leaves the group without reading it.
  Future<void> decline() async {
    await _run('leave');
    await ack();
  }

  /// Declines the invitation, and makes the relay reject everything from the inviting user.
  Future<void> block() async {
    await _run('block');
    await ack();
  }

  Future<Object?> _run(String op) => _engine.run({'op': op, 'group_id': group.id});
}

/// The kinds of [GroupUpdate].
enum GroupUpdateKind {
  /// This device became a member, through a contact or an accepted invitation.
  joined('joined'),

  /// Users joined or left. See [GroupUpdate.added] and [GroupUpdate.removed].
  members('members'),

  /// The group's name became known or changed. See [GroupUpdate.name].
  name('name'),

  /// This device is no longer a member.
  removed('removed'),

  /// Some messages may be missing, because they expired or the group had to recover.
  gap('gap'),

  /// An entry of the group's log was discarded. See [GroupUpdate.reason] and [GroupUpdate.device].
  unreadable('unreadable'),

  /// This device's message [GroupUpdate.id] can no longer be sent. See [GroupUpdate.reason].
  sendFailed('send_failed');

  const GroupUpdateKind(this.code);

  /// The name of the kind in all SDKs.
  final String code;
}

/// A change or a problem in a group. Its [sender] is empty.
final class GroupUpdate extends GroupEvent {
  GroupUpdate._(super.engine, super.event)
    : kind = GroupUpdateKind.values.firstWhere((kind) => kind.code == event['type']),
      super._();

  /// The kind of the update, which determines the other fields.
  final GroupUpdateKind kind;

  /// The ids of the new users.
  List<String> get added => strings(_event['added']);

  /// The ids of the users that are no longer members.
  List<String> get removed => strings(_event['removed']);

  /// The group's name.
  String? get name => _event['name'] as String?;

  /// The error code of an unreadable entry or a failed message.
  String? get reason => _event['reason'] as String?;

  /// The device that sent an unreadable entry, according to the relay.
  String? get device => _event['device'] as String?;
}

/// The sender chooses the time. Dart decodes a number above 2^63 as a `double`.
DateTime _groupTime(Json event) =>
    _fromUnixMs((event['sent_at_ms'] as num).clamp(0, _maxTimeMs).toInt());
