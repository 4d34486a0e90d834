import 'dart:convert';
import 'dart:ffi';
import 'dart:io';
import 'dart:isolate';

import '../exception.dart';
import '../groups/host.dart';

const _name = 'heliograph_mls_bindings';

/// The addresses of a handle and of the library's functions, which are valid in every isolate.
typedef _Instance = ({int handle, int buffer, int call, int free});

/// The MLS module as a shared library. All calls run in helper isolates.
final class NativeMlsModule implements MlsModule {
  /// Uses the library at [path]. By default, the system finds the library by its usual name.
  const NativeMlsModule([this.path]);

  /// The path of the library, if it is not on the system's search path.
  final String? path;

  @override
  Future<MlsDriver> start() async => _Driver(await _load(path ?? _defaultPath));
}

String get _defaultPath => switch (Platform.operatingSystem) {
  'ios' => '$_name.framework/$_name',
  'macos' => 'lib$_name.dylib',
  'windows' => '$_name.dll',
  _ => 'lib$_name.so',
};

final class _Driver implements MlsDriver {
  _Driver(this._instance);

  _Instance? _instance;
  var _isBusy = false;

  @override
  Future<Json> call(Json input) => _use((instance) => _call(instance, input));

  @override
  Future<void> close() async {
    if (_instance == null) return;
    await _use((instance) {
      _instance = null;
      return _free(instance);
    });
  }

  /// Concurrent calls, or a call after [close], would corrupt memory.
  Future<T> _use<T>(Future<T> Function(_Instance) action) async {
    final instance = _instance;
    if (instance == null || _isBusy) throw StateError('The MLS driver is closed or in use.');
    _isBusy = true;
    try {
      return await action(instance);
    } finally {
      _isBusy = false;
    }
  }
}

// These are top-level functions, so that their closures copy only the arguments to the isolate.

Future<_Instance> _load(String path) => Isolate.run(() {
  try {
    final library = DynamicLibrary.open(path);
    int find(String function) => library.lookup<Void>('heliograph_mls_$function').address;
    final (buffer, call, free) = (find('buffer'), find('call'), find('free'));
    final create = library.lookupFunction<UintPtr Function(), int Function()>('heliograph_mls_new');
    return (handle: create(), buffer: buffer, call: call, free: free);
  } on ArgumentError catch (error) {
    throw HeliographException(
      'module_missing',
      'Cannot load the MLS module. Build it as the README of this package describes, and pass its '
          'path to NativeMlsModule. ${error.message}',
    );
  }
});

Future<Json> _call(_Instance instance, Json input) => Isolate.run(() {
  final buffer = Pointer<NativeFunction<Pointer<Uint8> Function(UintPtr, Size)>>.fromAddress(
    instance.buffer,
  ).asFunction<Pointer<Uint8> Function(int, int)>();
  final call = Pointer<NativeFunction<Size Function(UintPtr)>>.fromAddress(
    instance.call,
  ).asFunction<int Function(int)>();
  final bytes = JsonUtf8Encoder().convert(input);
  buffer(instance.handle, bytes.length).asTypedList(bytes.length).setAll(0, bytes);
  final length = call(instance.handle);
  return jsonDecode(utf8.decode(buffer(instance.handle, length).asTypedList(length))) as Json;
});

Future<void> _free(_Instance instance) => Isolate.run(() {
  final free = Pointer<NativeFunction<Void Function(UintPtr)>>.fromAddress(instance.free);
  free.asFunction<void Function(int)>()(instance.handle);
});
