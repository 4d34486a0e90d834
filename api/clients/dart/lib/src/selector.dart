/// Chooses the node that a client uses, by the rules under "Choosing a node" for all SDKs.
library;

import 'dart:async';
import 'dart:math';

import 'lifetime.dart';

/// The wait before the first check of a node. Even across regions, a response takes less time.
const _checkStep = Duration(seconds: 1);

/// Checks become rarer during a long wait, so that they use little of a slow link.
const _maxCheckInterval = Duration(seconds: 10);

/// Enough for a new TLS connection to another continent.
const _probeTimeout = Duration(seconds: 2);

/// The shortest time by which a node's probe precedes the probes of the other nodes.
const _minHeadStart = Duration(seconds: 1);

/// The longest such time, which is enough for a chunk of a file on a slow link.
const _maxHeadStart = Duration(seconds: 64);

/// Each return doubles the wait before the next return, up to 8 times the heartbeat interval.
const _maxReturnDoublings = 3;

/// After this many heartbeat intervals without a return, the wait starts over.
const _calmHeartbeats = 20;

/// The result of a probe, from worst to best.
enum Health {
  /// The node returned no valid response in time.
  down,

  /// The node returned status 4xx, which is no reason to leave it or to choose it.
  rejected,

  /// The node responds, but cannot serve every request or is draining.
  degraded,

  /// The node serves every request.
  online,
}

/// Thrown when the client stops waiting for a node, because another node is a better choice.
final class NodeAbandoned implements Exception {
  /// Creates the exception.
  const NodeAbandoned();
}

/// The use of one node by a request or a stream, which the [Selector] can interrupt.
final class Visit {
  Visit._(this._selector, this._node, this._isStream);

  final Selector _selector;
  final int _node;
  final bool _isStream;
  final _lifetime = Lifetime(const NodeAbandoned());

  /// Waits for [future], but throws [NodeAbandoned] as soon as the node is abandoned.
  Future<T> wait<T>(Future<T> future) => _lifetime.wait(future);

  /// Like [wait], but also checks the node repeatedly.
  Future<T> watch<T>(Future<T> future) {
    Timer? timer;
    void schedule(Duration delay) => timer = Timer(delay, () {
      schedule(delay < _maxCheckInterval ? delay + _checkStep : delay);
      unawaited(_selector._check(_node));
    });
    if (_selector.count > 1) schedule(_checkStep);
    return wait(future).whenComplete(() => timer?.cancel());
  }

  /// Probes the preferred nodes if that is due, and returns to one that has stayed online.
  void considerReturn() => unawaited(_selector._considerReturn(_node));

  /// Ends the visit.
  void end() => _selector._visits.remove(this);
}

/// Tracks which node to use. A node is identified by its position in the app's list of URLs.
final class Selector {
  /// Creates a selector for [count] nodes. [_probe] must not throw.
  Selector(this.count, this._heartbeat, this._probe)
    : _nextCheckAt = List.filled(count, Duration.zero);

  static final _random = Random();

  /// The number of nodes.
  final int count;

  final Duration _heartbeat;
  final Future<Health> Function(int node, Duration timeout) _probe;
  final _clock = Stopwatch()..start();
  final _visits = <Visit>{};

  /// An entry is `null` while its node is being checked.
  final List<Duration?> _nextCheckAt;
  var _current = 0;
  var _headStart = _minHeadStart;
  Duration? _nextReturnProbeAt;

  /// The preferred node that was online in the last probe.
  int? _candidate;
  var _returns = 0;
  var _returnedAt = Duration.zero;

  /// The node for the next request.
  int get current => _current;

  /// Moves on to the next node, unless another failed request has already left [failed].
  void leave(int failed) {
    if (failed == _current) _moveTo((_current + 1) % count);
  }

  /// Records that a request has succeeded.
  void recordSuccess() => _headStart = _minHeadStart;

  /// Registers a request or a stream that uses [node]. The caller must call [Visit.end].
  Visit visit(int node, {bool isStream = false}) {
    final visit = Visit._(this, node, isStream);
    _visits.add(visit);
    return visit;
  }

  Future<void> _considerReturn(int from) async {
    if (from == 0 || !_isDue(_nextReturnProbeAt)) return;
    _nextReturnProbeAt = null;
    final results = await Future.wait([for (var i = 0; i < from; i++) _probe(i, _probeTimeout)]);
    final best = results.indexOf(Health.online);
    if (best != _candidate) return _scheduleReturnProbe(best < 0 ? null : best);
    _returns = min(_returns + 1, _maxReturnDoublings);
    _returnedAt = _clock.elapsed;
    _moveTo(best);
    _abandon((visit) => visit._isStream && visit._node > best);
  }

  /// Abandons [node] if another node is in better health.
  Future<void> _check(int node) async {
    if (!_isDue(_nextCheckAt[node])) return;
    _nextCheckAt[node] = null;
    final better = await _findBetter(node);
    _nextCheckAt[node] = _clock.elapsed + _checkStep;
    if (better == null) return;
    // A saturated link can make every node look dead in turn. Requests must finish even then.
    final hasRequests = _visits.any((visit) => visit._node == node && !visit._isStream);
    if (hasRequests && _headStart < _maxHeadStart) _headStart *= 2;
    _moveTo(better);
    _abandon((visit) => visit._node == node);
  }

  Future<int?> _findBetter(int node) async {
    const usable = [Health.online, Health.rejected];
    final own = _probe(node, _headStart + _probeTimeout);
    if (usable.contains(await own.timeout(_headStart, onTimeout: () => Health.down))) return null;
    final results = await Future.wait([
      for (var i = 0; i < count; i++) i == node ? own : _probe(i, _probeTimeout),
    ]);
    if (usable.contains(results[node])) return null;
    for (final health in [Health.online, if (results[node] == Health.down) Health.degraded]) {
      if (results.contains(health)) return results.indexOf(health);
    }
    return null;
  }

  void _abandon(bool Function(Visit) test) {
    for (final visit in _visits.where(test).toList()) {
      visit._lifetime.end();
    }
  }

  void _moveTo(int node) {
    _current = node;
    _scheduleReturnProbe(null);
  }

  void _scheduleReturnProbe(int? candidate) {
    final now = _clock.elapsed;
    if (now - _returnedAt > _heartbeat * _calmHeartbeats) _returns = 0;
    _candidate = candidate;
    _nextReturnProbeAt = now + _heartbeat * (1 << _returns) * (0.5 + _random.nextDouble());
  }

  bool _isDue(Duration? time) => time != null && _clock.elapsed >= time;
}
