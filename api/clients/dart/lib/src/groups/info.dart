import 'host.dart';

/// This device's relation to a group.
enum GroupStatus {
  /// The device is a member.
  active,

  /// The app must accept or decline an invitation.
  invited,

  /// The device has left the group or was removed.
  removed,
}

/// How a member's key compares with the saved contacts.
enum MemberTrust {
  /// The key is that of a saved contact, or of this device's user.
  contact,

  /// The user is not a contact. Only the member who added the user vouches for the key.
  introduced,

  /// A contact with the same id has another key. This device sends nothing to the group.
  conflict,
}

/// A user in a group.
final class GroupMember {
  GroupMember._(Json json)
    : user = json['user'] as String,
      link = json['link'] as String,
      devices = strings(json['devices']),
      trust = MemberTrust.values.byName(json['trust'] as String);

  /// The user's id.
  final String user;

  /// The user's contact link.
  final String link;

  /// The ids of the user's devices in the group.
  final List<String> devices;

  /// Whether the user's key matches a saved contact.
  final MemberTrust trust;
}

/// A group as this device last saw it.
final class GroupInfo {
  GroupInfo._(Json json)
    : id = json['id'] as String,
      name = json['name'] as String?,
      status = GroupStatus.values.byName(json['status'] as String),
      members = [...(json['members'] as List<Object?>).cast<Json>().map(GroupMember._)],
      epoch = json['epoch'] as int,
      authenticator = json['authenticator'] as String?,
      unsent = strings(json['unsent']);

  /// The group's id.
  final String id;

  /// The name that the creator chose. It is known only after an invitation is accepted.
  final String? name;

  /// This device's relation to the group.
  final GroupStatus status;

  /// The users, including this device's own user, ordered by id.
  final List<GroupMember> members;

  /// The relay's number for the current epoch.
  final int epoch;

  /// A value that all members in the same [epoch] share, unless the group has forked.
  final String? authenticator;

  /// The ids of this device's messages that the relay has not accepted yet.
  final List<String> unsent;
}

/// Decodes the module's description of a group.
GroupInfo parseGroupInfo(Object? json) => GroupInfo._(json as Json);

/// Decodes a list of strings. A missing list is empty.
List<String> strings(Object? json) => List.unmodifiable(json as List<Object?>? ?? []);
