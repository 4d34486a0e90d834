import 'dart:async';
import 'dart:convert';
import 'dart:io';

import 'bytes.dart';
import 'exception.dart';
import 'lifetime.dart';
import 'nodes.dart';
import 'selector.dart';

/// Time for the closing handshake. A frozen node never completes it.
const _closeTimeout = Duration(milliseconds: 500);

/// One WebSocket connection to a node. It reads from the network only while [next] is waiting.
final class Connection {
  Connection._(this._socket, this._lifetime)
    : _webSocket = WebSocket.fromUpgradedSocket(_socket, serverSide: false) {
    _webSocket.done.ignore();
  }

  /// Connects to [node], for which the caller has started [visit].
  ///
  /// This does not use [WebSocket.connect], which cannot abort a connection to a frozen node.
  static Future<Connection> open(
    Node node,
    Visit visit,
    Lifetime lifetime,
    Duration timeout,
  ) async {
    final http = node.newHttpClient();
    Future<HttpClientResponse> upgrade() async {
      final request = await http.getUrl(node.resolve('/ws'));
      request.followRedirects = false;
      request.headers
        ..set('connection', 'Upgrade')
        ..set('upgrade', 'websocket')
        ..set('sec-websocket-version', '13')
        ..set('sec-websocket-key', base64.encode(randomBytes(16)));
      return request.close();
    }

    try {
      final response = await visit.watch(lifetime.wait(upgrade(), timeout));
      if (response.statusCode != HttpStatus.switchingProtocols) {
        const message = 'The node rejected the WebSocket handshake.';
        // Any other status can come from a misconfigured proxy, so it counts as a failed node.
        final status = response.statusCode == HttpStatus.tooManyRequests
            ? response.statusCode
            : null;
        throw HeliographException(
          'unreachable',
          message,
          status: status,
          retryAfter: retryAfter(response),
        );
      }
      return Connection._(await response.detachSocket(), lifetime);
    } finally {
      http.close(force: true);
    }
  }

  final Socket _socket;
  final WebSocket _webSocket;
  final Lifetime _lifetime;
  late final _frames = StreamIterator<Object?>(_webSocket);
  Future<bool>? _pendingRead;

  /// The close code that the node sent, after [next] has returned `null`.
  ///
  /// After a socket error such as a TCP reset, `dart:io` makes up the code 1002 without a reason.
  int? get closeCode => _webSocket.closeReason == null ? null : _webSocket.closeCode;

  /// Sends a frame.
  void send(Map<String, Object?> frame) {
    if (_webSocket.readyState == WebSocket.open) _webSocket.add(jsonEncode(frame));
  }

  /// Returns the next frame, or `null` if the connection has closed.
  ///
  /// Throws a [TimeoutException] after [timeout]. The connection remains usable after that.
  Future<Map<String, Object?>?> next(Duration timeout) async {
    final hasFrame = await _lifetime.wait(_pendingRead ??= _frames.moveNext(), timeout);
    _pendingRead = null;
    if (!hasFrame) return null;
    final text = _frames.current;
    final frame = text is String ? jsonDecode(text) : null;
    return frame is Map<String, Object?> ? frame : throw const FormatException('invalid frame');
  }

  /// Closes the connection and releases its socket.
  Future<void> close() async {
    // `WebSocket.close` starts a timer that keeps the program alive until the frames are read.
    Future<void> drain() async {
      await _pendingRead;
      while (await _frames.moveNext()) {}
    }

    final drained = drain().catchError((Object _) {});
    _webSocket.close(WebSocketStatus.normalClosure).ignore();
    await drained.timeout(_closeTimeout, onTimeout: () {});
    _socket.destroy();
  }
}
