import 'dart:async';
import 'dart:convert';
import 'dart:typed_data';

import 'bytes.dart';
import 'connection.dart';
import 'contact.dart';
import 'exception.dart';
import 'identity.dart';
import 'replay.dart';

/// Marks the signal that starts or ends a call. The relay can read this value.
enum SignalType {
  /// Starts a call.
  offer,

  /// Ends or declines a call.
  hangup,
}

/// Sends and receives the signals of a client, and reports changes of its connection.
final class Signals {
  /// Creates the signals of a device, with the app's callbacks.
  Signals(this._identity, this._onSignal, this._onConnectionChange);

  final Identity _identity;
  final void Function(String sender, Uint8List bytes)? _onSignal;
  final void Function(String? url)? _onConnectionChange;
  final _connections = <Connection>{};
  final _filter = SignalFilter();
  var _clockOffsetMs = 0;

  /// Encryption is asynchronous. This chain keeps signals in order.
  Future<void> _outgoing = Future.value();

  /// Starts to use an authenticated [connection] to [url].
  void attach(Connection connection, Uri url, Object? serverTime) {
    final now = DateTime.now().millisecondsSinceEpoch;
    _clockOffsetMs = serverTime is int ? serverTime * 1000 - now : 0;
    if (_connections.add(connection)) scheduleMicrotask(() => _onConnectionChange?.call('$url'));
  }

  /// Stops using [connection].
  void detach(Connection connection) {
    if (_connections.remove(connection)) scheduleMicrotask(() => _onConnectionChange?.call(null));
  }

  /// Encrypts and sends a signal. Returns `false` if there is no connection.
  Future<bool> send(Future<Contact> Function() findRecipient, Uint8List bytes, SignalType? type) {
    final sent = _outgoing.then((_) async {
      final to = await findRecipient();
      final id = toHex(randomBytes(16));
      final envelope = await _identity.encrypt(to, Kind.signal, id, bytes);
      _connections.lastOrNull?.send({
        'type': 'video_signal',
        'recipient_id': to.deviceId,
        'signal_id': id,
        'content': base64.encode(envelope),
        'signal_type': ?type?.name,
      });
      return _connections.isNotEmpty;
    });
    _outgoing = sent.then<void>((_) {}, onError: (Object _) {});
    return sent;
  }

  /// Passes a signal to the app. Drops a signal that is expired, replayed or not authentic.
  Future<void> receive(
    Map<String, Object?> frame,
    Future<Contact?> Function(String deviceId) findContact,
  ) async {
    // A call offer that expired in the socket of a suspended app must not ring.
    final now = DateTime.now().millisecondsSinceEpoch + _clockOffsetMs;
    if (frame['offer_expires_ms'] case final int expires when expires <= now) return;
    if (frame case {
      'sender_id': final String sender,
      'signal_id': final String id,
      'content': final String content,
    }) {
      try {
        final contact = await findContact(sender);
        if (contact == null) return;
        final opened = await _identity.decrypt(sender, Kind.signal, id, base64.decode(content));
        if (opened == null || opened.sender != contact) return;
        if (!_filter.admit(sender, id, opened.timeMs, DateTime.now().millisecondsSinceEpoch)) {
          return;
        }
        scheduleMicrotask(() => _onSignal?.call(sender, opened.content));
      } on FormatException {
        return;
      } on HeliographException {
        return;
      }
    }
  }
}
