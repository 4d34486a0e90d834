// A minimal test runner, so that the package needs no dependencies.

import 'dart:async';
import 'dart:convert';
import 'dart:io';

import 'package:heliograph/heliograph.dart';

typedef Json = Map<String, Object?>;

final _tests = <(String, Future<void> Function())>[];
final _cleanups = <Future<void> Function()>[];

void test(String name, Future<void> Function() body) => _tests.add((name, body));

void afterTest(Future<void> Function() cleanup) => _cleanups.add(cleanup);

Future<bool> runTests(String filter) async {
  final selected = _tests.where((test) => test.$1.contains(filter));
  var failures = 0;
  for (final (name, body) in selected) {
    try {
      await body().timeout(const Duration(seconds: 20));
    } catch (error, stack) {
      failures++;
      print('FAILED: $name\n$error\n$stack');
    }
    while (_cleanups.isNotEmpty) {
      await _cleanups.removeLast()();
    }
  }
  print('${selected.length - failures} of ${selected.length} tests passed.');
  return failures == 0 && selected.isNotEmpty;
}

/// Compares two values by their JSON encoding.
void expect(Object? actual, Object? expected) {
  String encode(Object? value) => jsonEncode(value, toEncodable: (other) => '$other');
  final (left, right) = (encode(actual), encode(expected));
  String cut(String text) => text.substring(0, text.length.clamp(0, 300));
  if (left != right) throw StateError('expected ${cut(right)}, got ${cut(left)}');
}

Future<E> expectError<E extends Object>(Future<Object?> future) async {
  try {
    await future;
  } on E catch (error) {
    return error;
  }
  throw StateError('expected $E, but the call succeeded');
}

Future<HeliographException> expectCode(Future<Object?> future, String code) async {
  final error = await expectError<HeliographException>(future);
  expect(error.code, code);
  return error;
}

Future<void> until(bool Function() condition) async {
  for (var polls = 0; !condition(); polls++) {
    if (polls == 2000) throw TimeoutException('the condition stayed false');
    await Future<void>.delayed(const Duration(milliseconds: 5));
  }
}

Directory temporaryDirectory() {
  final directory = Directory.systemTemp.createTempSync('heliograph-test');
  afterTest(() => directory.delete(recursive: true));
  return directory;
}
