/// Resumable uploads and downloads of encrypted files.
library;

import 'dart:convert';
import 'dart:io';
import 'dart:math';
import 'dart:typed_data';

import 'bytes.dart';
import 'contact.dart';
import 'exception.dart';
import 'identity.dart';
import 'incoming.dart';
import 'nodes.dart';
import 'session.dart';

/// Bytes per request. A failed request loses at most this much progress.
const _chunkBytes = 512 * 1024;

/// The relay's limit. Checking it here saves uploading 2 GiB before the rejection.
const _maxFileBytes = 2 * 1024 * 1024 * 1024;

/// File requests get 4 times the usual timeout. By default, that allows links of about 12 KB/s.
const _timeScale = 4;

/// An upload id holds the time that is encrypted into the file, so resuming needs no other state.
final _uploadId = RegExp(r'^(\d{1,12})-[0-9a-f]{32}$');

/// The partial files that this isolate is writing. A file lock only excludes other processes.
final _activeDownloads = <String>{};

/// Reports that [done] of the [total] bytes of an encrypted file have been transferred.
typedef ProgressCallback = void Function(int done, int total);

/// The authenticated details of a downloaded file.
final class DownloadedFile {
  DownloadedFile._(FileMetadata metadata)
    : name = metadata.name,
      encryptedAt = fromUnixSeconds(metadata.time);

  /// The name that the sender gave the file. Never use it as a path, because it can be any text.
  final String name;

  /// The time at which the sender began the upload, by the sender's clock.
  final DateTime encryptedAt;
}

/// Returns a new id for [upload].
String generateUploadId() =>
    '${DateTime.now().millisecondsSinceEpoch ~/ 1000}-${toHex(randomBytes(16))}';

/// Encrypts and uploads [file], skips the chunks that the relay has, and returns the file id.
Future<String> upload(
  Session session,
  Contact to,
  File file, {
  required String name,
  required String uploadId,
  required Map<String, Object?> delivery,
  ProgressCallback? onProgress,
}) async {
  final time = _uploadId.firstMatch(uploadId)?[1];
  if (time == null) throw ArgumentError('Must come from Client.newUploadId', 'uploadId');
  final metadata = (name: name, time: int.parse(time));
  final (size, encrypted) = await _encrypt(session, to, file, metadata, uploadId);
  final totalChunks = (size + _chunkBytes - 1) ~/ _chunkBytes;
  var index = 0;
  var storedChunks = 0;
  await for (final chunk in split(encrypted, _chunkBytes)) {
    session.nodes.lifetime.check();
    if (index++ < storedChunks || chunk.isEmpty) continue;
    final (received, isComplete, fileId) = await session.request(
      '/api/v1/files/chunk',
      (response) => (
        field<int>(response, 'received_chunks'),
        field<bool>(response, 'complete'),
        field<String>(response, 'file_id'),
      ),
      json: {
        ...delivery,
        'message_id': uploadId,
        'recipient_id': to.deviceId,
        'chunk_index': index - 1,
        'total_chunks': totalChunks,
        'chunk_data': base64.encode(chunk),
      },
      timeScale: _timeScale,
    );
    storedChunks = max(received, index);
    onProgress?.call(min(storedChunks * _chunkBytes, size), size);
    if (isComplete) return fileId;
  }
  throw const HeliographException(
    'chunks_missing',
    'The relay no longer has the earlier chunks. Send the file again with a new upload id.',
  );
}

/// Returns the size and the bytes of the encrypted file, which are the same on every call.
///
/// Encrypting different data with one key would break AES-GCM. The key therefore depends on a
/// digest of every segment, and each segment is compared with its digest before it is encrypted.
Future<(int, Stream<Uint8List>)> _encrypt(
  Session session,
  Contact to,
  File file,
  FileMetadata metadata,
  String uploadId,
) async {
  final identity = session.identity;
  void checkSize(int plaintextBytes) {
    if (identity.encryptedFileSize(plaintextBytes) <= _maxFileBytes) return;
    throw const HeliographException('content_too_large', 'The file exceeds the limit of 2 GiB.');
  }

  checkSize(await file.length());
  final digests = <Uint8List>[];
  var plaintextBytes = 0;
  await for (final segment in fileSegments(metadata, file.openRead())) {
    session.nodes.lifetime.check();
    checkSize(plaintextBytes += segment.length);
    digests.add(await identity.digest('segment', [segment]));
  }
  Stream<Uint8List> verifiedSegments() async* {
    var index = 0;
    await for (final segment in fileSegments(metadata, file.openRead())) {
      final digest = await identity.digest('segment', [segment]);
      if (!startsWith(digest, digests[index++])) {
        const message = 'The file changed during the upload. Send it again with a new upload id.';
        throw const HeliographException('file_changed', message);
      }
      yield segment;
    }
  }

  final ids = [identity.contact.link, to.link, uploadId].map(utf8.encode);
  final seed = await identity.digest('file', [...ids, ...digests]);
  final size = identity.encryptedFileSize(plaintextBytes);
  return (size, identity.encryptFile(to, verifiedSegments(), seed));
}

/// Downloads [file] into a partial file next to [target], and then decrypts it into [target].
Future<DownloadedFile> download(
  Session session,
  Contact from,
  IncomingFile file,
  File target,
  ProgressCallback? onProgress,
) async {
  const busy = HeliographException(
    'download_in_progress',
    'The file is already being downloaded to this path. Wait for that download.',
  );
  final partial = File('${target.absolute.path}.${file.fileId}.part');
  if (!_activeDownloads.add(partial.path)) throw busy;
  RandomAccessFile? encrypted;
  var isFinished = false;
  try {
    encrypted = await partial.open(mode: FileMode.append);
    await encrypted.lock().onError<FileSystemException>((_, _) => throw busy);
    await _fetch(session, file, encrypted, onProgress);
    final decrypted = File('${partial.path}.decrypted');
    final metadata = await _decrypt(session, from, encrypted, decrypted);
    await decrypted.rename(target.path);
    isFinished = true;
    return DownloadedFile._(metadata);
  } on HeliographException catch (error) {
    // The partial file may be what is corrupt, so the next attempt starts from the beginning.
    isFinished = error.code == 'decryption_failed';
    rethrow;
  } finally {
    try {
      await encrypted?.close();
      if (isFinished) await partial.delete();
    } finally {
      _activeDownloads.remove(partial.path);
    }
  }
}

/// Appends the missing bytes of [file] to [encrypted].
Future<void> _fetch(
  Session session,
  IncomingFile file,
  RandomAccessFile encrypted,
  ProgressCallback? onProgress,
) async {
  var offset = await encrypted.length();
  if (offset >= file.size) onProgress?.call(file.size, file.size);
  while (offset < file.size) {
    final length = min(_chunkBytes, file.size - offset);
    final chunk = await session.request(
      '/api/v1/files/${file.fileId}',
      (response) {
        final isRange = response.status == HttpStatus.partialContent || length == file.size;
        if (isRange && response.body.length == length) return response.body;
        throw const FormatException('wrong range');
      },
      headers: {'range': 'bytes=$offset-${offset + length - 1}'},
      timeScale: _timeScale,
    );
    await encrypted.writeFrom(chunk);
    offset += length;
    onProgress?.call(offset, file.size);
  }
}

/// Decrypts [encrypted] into [decrypted], and deletes [decrypted] if that fails.
Future<FileMetadata> _decrypt(
  Session session,
  Contact from,
  RandomAccessFile encrypted,
  File decrypted,
) async {
  await encrypted.setPosition(0);
  final output = await decrypted.open(mode: FileMode.writeOnly);
  FileMetadata? metadata;
  try {
    final result = await session.identity.decryptFile(from, encrypted, output);
    await output.flush();
    return metadata = result;
  } finally {
    await output.close();
    if (metadata == null) await decrypted.delete();
  }
}
