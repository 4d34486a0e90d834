// Checks the lock, the modes and the layout of the group store.

import 'dart:io';
import 'dart:isolate';
import 'dart:typed_data';

import 'package:heliograph/heliograph.dart';
import 'package:heliograph/mls.dart';

import 'support.dart';

DirectoryGroupStore _store(String path) {
  final store = DirectoryGroupStore(path);
  afterTest(store.close);
  return store;
}

/// Opens the store in an isolate that ends without closing it.
Future<void> _openInIsolate(String path) => Isolate.run(DirectoryGroupStore(path).open);

Future<bool> _canOpen(DirectoryGroupStore store) => store
    .open()
    .then((_) => true)
    .onError<HeliographException>((_, _) => false, test: (error) => error.code == 'store_locked');

/// Tries the lock from another process, as the Python SDK takes it.
Future<bool> _canFlock(String path) async {
  const script = '''
import fcntl, sys
try:
    fcntl.flock(open(sys.argv[1]), fcntl.LOCK_EX | fcntl.LOCK_NB)
    print(True)
except BlockingIOError:
    print(False)
''';
  final result = await Process.run('python3', ['-c', script, '$path/.lock']);
  return bool.parse('${result.stdout}'.trim(), caseSensitive: false);
}

void groupStoreTests() {
  test('group store excludes its own isolate, other isolates and other processes', () async {
    final path = temporaryDirectory().path;
    final store = _store(path);
    await store.open();
    await expectCode(store.open(), 'store_locked');
    await expectCode(_store(path).open(), 'store_locked');
    await expectCode(_openInIsolate(path), 'store_locked');
    // The failed attempts have closed other descriptors of the file, which must not unlock it.
    expect(await _canFlock(path), false);
    await store.close();
    expect(await _canFlock(path), true);
    await _store(path).open();
  });
  test('group store is unlocked when its isolate ends', () async {
    final path = temporaryDirectory().path;
    await _openInIsolate(path);
    final store = _store(path);
    for (var polls = 0; !await _canOpen(store); polls++) {
      expect(polls < 2000, true);
      await Future<void>.delayed(const Duration(milliseconds: 5));
    }
  });
  test('group store keeps only the latest records, in private files', () async {
    final path = '${temporaryDirectory().path}/keys/device.key.groups';
    final store = _store(path);
    await store.open();
    for (final (name, bytes) in [
      ('a', [1, 1]),
      ('a', [2]),
      ('b', [3]),
      ('b', null),
      ('c', null),
    ]) {
      await store.write(name, bytes == null ? null : Uint8List.fromList(bytes));
    }
    await expectError<ArgumentError>(store.write('../a', null));
    await store.close();
    await expectError<StateError>(store.write('a', null));
    File('$path/.tmp123').writeAsStringSync('unfinished');
    expect(await store.open(), {
      'a': [2],
    });
    final entries = [Directory(path), ...Directory(path).listSync()];
    expect(
      [
        for (final entry in entries)
          '${entry.path.split('/').last} ${entry.statSync().modeString()}',
      ]..sort(),
      ['.lock rw-------', 'a rw-------', 'device.key.groups rwx------'],
    );
  });
}
