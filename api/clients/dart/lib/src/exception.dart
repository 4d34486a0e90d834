/// A failure that the relay reported, or that the client detected.
final class HeliographException implements Exception {
  /// Creates an exception.
  const HeliographException(this.code, this.message, {this.status, this.retryAfter, this.id});

  /// A stable error code.
  ///
  /// This is either a code of the relay, such as `mailbox_full`, or one of the client's own codes:
  ///
  /// - `unreachable`: no node returned a valid response in time.
  /// - `closed`: the app closed the client.
  /// - `unknown_contact`: the other device is not a contact.
  /// - `invalid_contact`: a contact link is malformed, or its key is unusable.
  /// - `contact_conflict`: the contact is already saved with a different key.
  /// - `invalid_secret`: the device's secret in the store is malformed.
  /// - `relay_mismatch`: the relay's name does not match its URL.
  /// - `invalid_file`: a downloaded file failed authentication.
  /// - `file_changed`: a file changed during its upload.
  /// - `download_in_progress`: the same file is already being downloaded to the same path.
  /// - `protocol_error`: the relay or a proxy violated the protocol.
  final String code;

  /// A description of the failure and its remedy.
  final String message;

  /// The HTTP status, if the exception comes from a response.
  final int? status;

  /// The delay that the relay requested before the next attempt.
  final Duration? retryAfter;

  /// The message id of a failed send, or the upload id of a failed upload.
  ///
  /// Repeat the call with this id, so that the recipient does not get the data twice.
  final String? id;

  /// Whether the same call may succeed later. If so, the failed call may also have taken effect.
  bool get isTemporary =>
      code == 'unreachable' || status == 408 || status == 429 || (status ?? 0) >= 500;

  @override
  String toString() => 'HeliographException: $message ($code)';
}

/// Runs [action], and adds [id] to any [HeliographException] that it throws.
Future<T> withIdOnError<T>(String id, Future<T> Function() action) async {
  try {
    return await action();
  } on HeliographException catch (error, stack) {
    final HeliographException(:code, :message, :status, :retryAfter) = error;
    Error.throwWithStackTrace(
      HeliographException(code, message, status: status, retryAfter: retryAfter, id: id),
      stack,
    );
  }
}
