"""MQTT clients that everybody uses, as a radio's gateway: `paho-mqtt`, and `mosquitto_pub` and `mosquitto_sub` where they are.

gateway.py CLUSTER: with 3.1.1 and with 5 each connects, subscribes, publishes what it heard and gets it back, and is told
what the gateway does not serve. Prints "they understand each other".
"""

import json
import shutil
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


# A packet to all that nobody can read, and who heard it.
numbers = {1: 0xAABBCCDD, 2: 0xFFFFFFFF, 6: 7}
packet = b"".join(field(tag, 5, number.to_bytes(4, "little")) for tag, number in numbers.items())
heard = field(1, 2, packet + field(5, 2, b"sealed")) + field(2, 2, b"LongFast") + field(3, 2, NODE.encode())


def paho(version):
    events, news = {}, threading.Condition()

    def tell(name, what):
        with news:
            events[name] = what
            news.notify_all()

    def told(name):
        with news:
            assert news.wait_for(lambda: name in events, 20), f"no {name} with version {version}: {events}"
            return events.pop(name)

    client = mqtt.Client(mqtt.CallbackAPIVersion.VERSION2, client_id=NODE, protocol=version)
    client.on_connect = lambda _client, _data, _flags, reason, _properties: tell("welcome", reason)
    client.on_subscribe = lambda _client, _data, _id, reasons, _properties: tell("filters", reasons)
    client.on_publish = lambda _client, _data, _id, reason, _properties: tell("taken", reason)
    client.on_message = lambda _client, _data, message: tell("echo", (message.topic, message.payload))
    client.connect(url.hostname, url.port)
    client.loop_start()
    assert not told("welcome").is_failure
    client.subscribe([("msh/2/e/LongFast/+", 1), ("home/#", 1)])
    assert [reason.is_failure for reason in told("filters")] == [False, True]
    client.publish(TOPIC, heard, qos=1)
    assert not told("taken").is_failure
    assert told("echo") == (TOPIC, heard)
    client.publish(FOREIGN, b"21", qos=1)
    # The older one has no word for it.
    assert told("taken").is_failure == (version == mqtt.MQTTv5)
    client.disconnect()
    client.loop_stop()


def mosquitto(version):
    def run(program, *arguments):
        place = ["-h", url.hostname, "-p", str(url.port), "-i", NODE, "-V", version, "-q", "1"]
        done = subprocess.run([program, *place, *arguments], capture_output=True, text=True, timeout=30)
        return done.returncode, done.stdout + done.stderr

    code, said = run("mosquitto_pub", "-t", TOPIC, "-m", "no packet")
    assert code == 0, said
    assert ("invalid" in said) == (version == "mqttv5"), said
    _, said = run("mosquitto_sub", "-t", "home/#", "-C", "1", "-W", "10")
    assert "denied" in said, said


for version in (mqtt.MQTTv311, mqtt.MQTTv5):
    paho(version)
if shutil.which("mosquitto_pub") and shutil.which("mosquitto_sub"):
    for version in ("mqttv311", "mqttv5"):
        mosquitto(version)
print("they understand each other")
