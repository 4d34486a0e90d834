/// Transfers the files of groups. Each chunk is one command, so other calls can run in between.
library;

import 'dart:convert';
import 'dart:io';

import '../exception.dart';
import '../native/posix.dart';
import '../progress.dart';
import 'engine.dart';
import 'host.dart';

/// The partial files that this isolate is writing. The store's lock excludes other isolates.
final _activeDownloads = <String>{};

/// Encrypts and uploads [file], and returns the module's state of the complete upload.
Future<Object?> uploadGroupFile(
  Engine engine,
  File file,
  String name,
  ProgressCallback? onProgress,
) async {
  final input = await file.open();
  try {
    final size = await input.length();
    var state = await engine.run({'op': 'start_upload', 'name': name, 'size': size}) as Json;
    for (var done = 0; state['next_length'] != null;) {
      final chunk = await input.read(state['next_length'] as int);
      if (chunk.length != state['next_length'] || await input.length() != size) {
        const message = 'The file changed during the upload. Send it again.';
        throw const HeliographException('file_changed', message);
      }
      final data = base64.encode(chunk);
      final command = {'op': 'upload_chunk', 'upload': state['upload'], 'data': data};
      state = await engine.run(command) as Json;
      done += chunk.length;
      onProgress?.call(done, size);
    }
    return state['upload'];
  } finally {
    await input.close();
  }
}

/// Downloads [file] next to [target], and renames it once the whole file is authenticated.
Future<void> downloadGroupFile(
  Engine engine,
  String groupId,
  Json file,
  File target,
  ProgressCallback? onProgress,
) async {
  final partial = File('${target.absolute.path}.group.part');
  if (!_activeDownloads.add(partial.path)) {
    const message = 'A file is already being downloaded to this path. Wait for that download.';
    throw const HeliographException('download_in_progress', message);
  }
  try {
    final output = await partial.open(mode: FileMode.writeOnly);
    try {
      Json state = {
        'download': {'group_id': groupId, 'file': file},
      };
      for (var done = 0; state['is_complete'] != true;) {
        state = await engine.run({'op': 'download_chunk', 'download': state['download']}) as Json;
        final chunk = base64.decode(state['data'] as String);
        await output.writeFrom(chunk);
        done += chunk.length;
        onProgress?.call(done, file['size'] as int);
      }
      await output.flush();
    } finally {
      await output.close();
    }
    await renameDurably(partial, target);
  } catch (_) {
    await partial.delete().onError<FileSystemException>((_, _) => partial);
    rethrow;
  } finally {
    _activeDownloads.remove(partial.path);
  }
}
