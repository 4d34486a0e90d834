import 'dart:async';
import 'dart:math';

import 'exception.dart';

const _closed = HeliographException('closed', 'The client is closed.');

/// The time during which a client or a stream is open. Ending it interrupts every wait.
final class Lifetime {
  /// Creates a lifetime whose waits throw [_error] when it ends.
  Lifetime([this._error = _closed]);

  final Exception _error;
  final _listeners = <void Function()>{};
  var _hasEnded = false;

  /// Whether [end] was called.
  bool get hasEnded => _hasEnded;

  /// Throws if the lifetime has ended.
  void check() {
    if (_hasEnded) throw _error;
  }

  /// Ends the lifetime.
  void end() {
    _hasEnded = true;
    for (final listener in [..._listeners]) {
      listener();
    }
    _listeners.clear();
  }

  /// Calls [listener] when the lifetime ends. Returns a function that removes the listener.
  void Function() onEnd(void Function() listener) {
    _hasEnded ? listener() : _listeners.add(listener);
    return () => _listeners.remove(listener);
  }

  /// Waits for [future], but throws if the lifetime ends or [timeout] passes first.
  Future<T> wait<T>(Future<T> future, [Duration? timeout]) {
    final result = Completer<T>();
    void fail(Object error, [StackTrace? stack]) {
      if (!result.isCompleted) result.completeError(error, stack);
    }

    future.then((value) => result.isCompleted ? null : result.complete(value), onError: fail);
    final timer = timeout == null ? null : Timer(timeout, () => fail(TimeoutException(null)));
    final removeListener = onEnd(() => fail(_error));
    return result.future.whenComplete(() {
      timer?.cancel();
      removeListener();
    });
  }

  /// Waits for [duration], but throws if the lifetime ends first.
  Future<void> sleep(Duration duration) {
    final done = Completer<void>();
    return wait(done.future).whenComplete(Timer(duration, done.complete).cancel);
  }
}

/// Delays that double up to a maximum. Jitter keeps clients from retrying at the same moment.
final class Backoff {
  /// Creates delays from about [_first] to about [_last].
  Backoff(this._first, this._last) : _next = _first;

  static final _random = Random();
  final Duration _first;
  final Duration _last;
  Duration _next;

  /// Returns the next delay.
  Duration next() {
    final delay = _next * (0.5 + _random.nextDouble());
    _next = _next * 2 < _last ? _next * 2 : _last;
    return delay;
  }

  /// Starts again from the shortest delay.
  void reset() => _next = _first;
}
