// Runs `dart pub publish --dry-run` without a network. That command asks the registry for earlier
// versions of the package, so this program gives it an empty registry on the loopback interface.

import 'dart:io';

Future<void> main() async {
  final registry = await HttpServer.bind(InternetAddress.loopbackIPv4, 0);
  registry.listen((request) => (request.response..statusCode = HttpStatus.notFound).close());
  final pub = await Process.start(
    'dart',
    // The warnings are about uncommitted files and the missing home page. Errors still fail.
    ['pub', 'publish', '--dry-run', '--ignore-warnings'],
    environment: {'PUB_HOSTED_URL': 'http://localhost:${registry.port}'},
    mode: ProcessStartMode.inheritStdio,
  );
  exit(await pub.exitCode);
}
