/// Protection against replays, as specified in `docs/reference/encryption.md`.
library;

import 'dart:typed_data';

import 'bytes.dart';
import 'exception.dart';

const _timeBytes = 8;

/// The size of the entry that stands for an item: its time, and a hash of its kind and id.
const stampBytes = 16;

/// The number of items in a record, as the format defines it.
const _maxStamps = 4096;

/// The largest difference between a signal's time and the local clock.
const _signalWindowMs = 10 * 60 * 1000;

/// A call needs a few dozen signals, so this is enough for 100 calls in one window.
const _maxSignalIds = 4096;

/// The ids of the signals whose time is still close enough to the local clock.
final class SignalFilter {
  final _times = <(String, String), int>{};

  /// Returns whether a signal is recent and new. A full table admits no signal.
  bool admit(String sender, String id, int timeMs, int nowMs) {
    if (timeMs < nowMs - _signalWindowMs || timeMs > nowMs + _signalWindowMs) return false;
    _times.removeWhere((_, time) => nowMs - time > _signalWindowMs);
    if (_times.containsKey((sender, id)) || _times.length >= _maxSignalIds) return false;
    _times[(sender, id)] = timeMs > nowMs ? timeMs : nowMs;
    return true;
  }
}

/// The result of looking an item up in a record.
enum Freshness {
  /// The app has not acknowledged the item.
  fresh,

  /// The app has acknowledged the item.
  replay,

  /// The record no longer covers the time of the item.
  tooOld,
}

/// Looks [stamp] up in the [record] of its sender.
Freshness checkStamp(Uint8List? record, Uint8List stamp) {
  final (floor, stamps) = _parse(record);
  if (stamps.any((other) => startsWith(other, stamp))) return Freshness.replay;
  return _compare(floor, stamp) < 0 ? Freshness.fresh : Freshness.tooOld;
}

/// Returns [record] with one more item. Evicting the oldest item raises the floor.
Uint8List addStamp(Uint8List? record, Uint8List stamp) {
  var (floor, stamps) = _parse(record);
  if (checkStamp(record, stamp) == Freshness.fresh) stamps.add(stamp);
  stamps.sort(_compare);
  while (stamps.length > _maxStamps) {
    final time = stamps.removeAt(0).sublist(0, _timeBytes);
    if (_compare(floor, time) < 0) floor = time;
  }
  return concat([floor, ...stamps]);
}

(Uint8List, List<Uint8List>) _parse(Uint8List? record) {
  record ??= Uint8List(_timeBytes);
  if (record.length % stampBytes != _timeBytes) {
    const message = 'A replay record in the store is corrupt. Restore or delete the record.';
    throw const HeliographException('invalid_store', message);
  }
  return (
    record.sublist(0, _timeBytes),
    [
      for (var offset = _timeBytes; offset < record.length; offset += stampBytes)
        Uint8List.sublistView(record, offset, offset + stampBytes),
    ],
  );
}

/// Compares [left] with the same number of bytes at the start of [right].
int _compare(Uint8List left, Uint8List right) {
  for (var i = 0; i < left.length; i++) {
    if (left[i] != right[i]) return left[i] - right[i];
  }
  return 0;
}
