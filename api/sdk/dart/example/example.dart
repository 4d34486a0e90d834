// Alice sends Bob an encrypted message. Start a local cluster with `heliograph dev` first.

import 'package:heliograph/heliograph.dart';

import 'openssl_crypto.dart';

const urls = ['http://127.0.0.1:8080', 'http://127.0.0.1:8081', 'http://127.0.0.1:8082'];

Future<Client> connect(String id) =>
    Client.connect(urls, id, store: DirectoryStore('keys/$id'), crypto: OpenSslCrypto());

Future<void> main() async {
  final (alice, bob) = (await connect('alice'), await connect('bob'));
  await alice.addContact(bob.contact);
  await bob.addContact(alice.contact);

  await alice.send('bob', 'Hello, Bob!');
  final message = await bob.messages().first;
  if (message is Message) print('${message.sender}: ${message.text}');
  await message.ack();

  await alice.close();
  await bob.close();
}
