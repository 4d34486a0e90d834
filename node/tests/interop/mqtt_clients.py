"""Checks the MQTT listener with `paho-mqtt` and, if installed, the mosquitto clients.

Usage: mqtt_clients.py CLUSTER_JSON

With MQTT 3.1.1 and 5, each client acts as a gateway radio. It connects, subscribes, publishes a
packet and receives the echo. Topics outside the mesh must be rejected.
"""

import json
import subprocess
import sys
import threading
from urllib.parse import urlsplit

import paho.mqtt.client as mqtt

with open(sys.argv[1]) as cluster:
    url = urlsplit(json.load(cluster)["nodes"][0]["mqtt_url"])
NODE = "!aabbccdd"
TOPIC, FOREIGN = f"msh/2/e/LongFast/{NODE}", "home/temperature"


def field(tag, kind, content):
    return bytes([tag << 3 | kind]) + (bytes([len(content)]) if kind == 2 else b"") + content


# An undecryptable broadcast packet in a service envelope that names the gateway.
numbers = {1: 0xAABBCCDD, 2: 0xFFFFFFFF, 6: 7}
packet = b"".join(field(tag, 5, number.to_bytes(4, "little")) for tag, number in numbers.items())
envelope = field(1, 2, packet + field(5, 2, b"sealed")) + field(2, 2, b"LongFast") + field(3, 2, NODE.encode())


def paho(version):
    events, changed = {}, threading.Condition()

    def record(name, value):
        with changed:
            events[name] = value
            changed.notify_all()

    def wait_for_event(name):
        with changed:
            assert changed.wait_for(lambda: name in events, 20), f"no {name} with version {version}: {events}"
            return events.pop(name)

    client = mqtt.Client(mqtt.CallbackAPIVersion.VERSION2, client_id=NODE, protocol=version)
    client.on_connect = lambda _client, _data, _flags, reason, _properties: record("connack", reason)
    client.on_subscribe = lambda _client, _data, _id, reasons, _properties: record("suback", reasons)
    client.on_publish = lambda _client, _data, _id, reason, _properties: record("puback", reason)
    client.on_message = lambda _client, _data, message: record("echo", (message.topic, message.payload))
    client.connect(url.hostname, url.port)
    client.loop_start()
    assert not wait_for_event("connack").is_failure
    client.subscribe([("msh/2/e/LongFast/+", 1), ("home/#", 1)])
    assert [reason.is_failure for reason in wait_for_event("suback")] == [False, True]
    client.publish(TOPIC, envelope, qos=1)
    assert not wait_for_event("puback").is_failure
    assert wait_for_event("echo") == (TOPIC, envelope)
    client.publish(FOREIGN, b"21", qos=1)
    # MQTT 3.1.1 has no way to reject a publish.
    assert wait_for_event("puback").is_failure == (version == mqtt.MQTTv5)
    client.disconnect()
    client.loop_stop()


def mosquitto(version):
    def run(program, *arguments):
        options = ["-h", url.hostname, "-p", str(url.port), "-i", NODE, "-V", version, "-q", "1"]
        result = subprocess.run([program, *options, *arguments], capture_output=True, text=True, timeout=30)
        return result.returncode, result.stdout + result.stderr

    code, output = run("mosquitto_pub", "-t", TOPIC, "-m", "no packet")
    assert code == 0, output
    assert ("invalid" in output) == (version == "mqttv5"), output
    _, output = run("mosquitto_sub", "-t", "home/#", "-C", "1", "-W", "10")
    assert "denied" in output, output


for version in (mqtt.MQTTv311, mqtt.MQTTv5):
    paho(version)
for version in ("mqttv311", "mqttv5"):
    mosquitto(version)
print("passed")
