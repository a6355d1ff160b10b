"""Clients of MQTT against the server: paho, mqtt.js and mosquitto's tools, in versions 3.1.1 and 5."""

import asyncio
import contextlib
import os
import queue
import socket
import sys
import tempfile
import types

import nats
import paho.mqtt.client as paho
from paho.mqtt.packettypes import PacketTypes
from paho.mqtt.properties import Properties

from harness import STEP_SECONDS, Server, run_all

HERE = os.path.dirname(os.path.abspath(__file__))
VERSIONS = {"311": paho.MQTTv311, "5": paho.MQTTv5}


class Broker(Server):
    """A server with ports for MQTT and WebSocket, which it keeps."""

    def __init__(self, store):
        with socket.create_server(("127.0.0.1", 0)) as one, socket.create_server(("127.0.0.1", 0)) as other:
            self.mqtt_port, self.websocket_port = one.getsockname()[1], other.getsockname()[1]
        config = os.path.join(store, "server.conf")
        with open(config, "w") as file:
            file.write(
                f'server_name: broker\njetstream {{ store_dir: "{store}/js" }}\n'
                f'mqtt {{ listen: "127.0.0.1:{self.mqtt_port}" }}\n'
                f'websocket {{ listen: "127.0.0.1:{self.websocket_port}", no_tls: true }}\n'
            )
        super().__init__("-c", config)


@contextlib.asynccontextmanager
async def broker():
    with tempfile.TemporaryDirectory() as store:
        async with Broker(store) as server:
            yield server


class Device:
    """A client of paho, with what it gets in a queue."""

    def __init__(self, server, name, version, clean=True, transport="tcp"):
        self.messages, self.answers = queue.Queue(), queue.Queue()
        is5 = version == "5"
        self.client = paho.Client(
            paho.CallbackAPIVersion.VERSION2, client_id=name, protocol=VERSIONS[version],
            transport=transport, clean_session=None if is5 else clean,
        )
        self.client.on_message = lambda _, __, message: self.messages.put(message)
        self.client.on_connect = lambda _, __, flags, reason, ___: self.answers.put((flags.session_present, reason))
        self.client.on_subscribe = lambda _, __, ___, codes, ____: self.answers.put(codes)
        options = {}
        if is5:
            options = {"clean_start": clean, "properties": Properties(PacketTypes.CONNECT)}
            options["properties"].SessionExpiryInterval = 0 if clean else 1000
        port = server.websocket_port if transport == "websockets" else server.mqtt_port
        self.client.connect("127.0.0.1", port, **options)
        self.client.loop_start()
        self.present, reason = self.answers.get(timeout=STEP_SECONDS)
        assert not reason.is_failure, reason

    def subscribe(self, topic, qos):
        self.client.subscribe(topic, qos)
        codes = self.answers.get(timeout=STEP_SECONDS)
        assert [code.value for code in codes] == [qos], codes

    def publish(self, topic, payload, qos, retain=False):
        self.client.publish(topic, payload, qos, retain).wait_for_publish(STEP_SECONDS)

    def receive(self):
        message = self.messages.get(timeout=STEP_SECONDS)
        return message.topic, message.payload.decode(), message.qos, message.retain

    def leave(self):
        self.client.disconnect()
        self.client.loop_stop()


async def in_thread(what, *args):
    """paho waits in the thread that calls it."""
    return await asyncio.wait_for(asyncio.to_thread(what, *args), 2 * STEP_SECONDS)


async def all_versions(what):
    async with broker() as server:
        for version in VERSIONS:
            await in_thread(what, server, version)


def exchange(server, version, transport="tcp"):
    publisher, device = (Device(server, name, version, transport=transport) for name in ("publisher", "device"))
    for qos in (0, 1, 2):
        device.subscribe(f"q/{qos}/+", qos)
        publisher.publish(f"q/{qos}/x", f"with {qos}", qos)
        assert device.receive() == (f"q/{qos}/x", f"with {qos}", qos, False)
    for topic in ("z/Living room", "z/*"):
        device.subscribe(topic, 1)
        publisher.publish("z/other", "matches nothing", 1)
        publisher.publish(topic, "on", 1)
        assert device.receive() == (topic, "on", 1, False)
    large = "x" * 900_000
    publisher.publish("q/2/large", large, 2)
    assert device.receive() == ("q/2/large", large, 2, False)
    for client in (publisher, device):
        client.leave()


async def paho_in_all_qualities(_):
    await all_versions(exchange)


async def paho_over_websocket(_):
    await all_versions(lambda server, version: exchange(server, version, "websockets"))


async def applications_and_devices(_):
    async with broker() as server:
        nc = await nats.connect(server.url, connect_timeout=STEP_SECONDS)
        subscription = await nc.subscribe("up.>")
        await nc.flush()
        for version in VERSIONS:
            device = await in_thread(Device, server, "device", version)
            await in_thread(device.subscribe, "down/#", 1)
            await in_thread(device.publish, "up/1", version, 1)
            message = await subscription.next_msg(timeout=STEP_SECONDS)
            assert (message.subject, message.data.decode()) == ("up.1", version)
            await nc.publish("down.1", b"hello")
            assert await in_thread(device.receive) == ("down/1", "hello", 0, False)
            await in_thread(device.leave)
        await nc.close()


async def sessions_and_retained_messages_survive(_):
    """A restart, and a crash."""
    async with broker() as server:
        for version in VERSIONS:
            for end in (server.stop, server.kill):
                name = f"{version}-{end.__name__}"
                device = await in_thread(Device, server, name, version, False)
                await in_thread(device.subscribe, f"{name}/+", 2)
                await in_thread(device.leave)
                publisher = await in_thread(Device, server, "publisher", version)
                for qos in (1, 2):
                    await in_thread(publisher.publish, f"{name}/{qos}", "waits", qos)
                await in_thread(publisher.publish, f"kept/{name}", "kept", 1, True)
                await in_thread(publisher.leave)
                await end()
                await server.start()
                device = await in_thread(Device, server, name, version, False)
                assert device.present
                got = sorted([await in_thread(device.receive) for _ in range(2)])
                assert got == [(f"{name}/{qos}", "waits", qos, False) for qos in (1, 2)], got
                await in_thread(device.subscribe, f"kept/{name}", 1)
                assert await in_thread(device.receive) == (f"kept/{name}", "kept", 1, True)
                await in_thread(device.leave)


async def a_last_will(_):
    def check(server, version):
        watcher = Device(server, "watcher", version)
        watcher.subscribe("will", 1)
        dying = paho.Client(paho.CallbackAPIVersion.VERSION2, client_id="dying", protocol=VERSIONS[version])
        dying.will_set("will", "gone", 1)
        dying.connect("127.0.0.1", server.mqtt_port)
        while not dying.is_connected():
            dying.loop(0.1)
        dying.socket().close()
        assert watcher.receive() == ("will", "gone", 1, False)
        watcher.leave()
    await all_versions(check)


async def run(*command):
    """What a program printed, after it did as it was told."""
    process = await asyncio.create_subprocess_exec(
        *command, stdin=asyncio.subprocess.DEVNULL, stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.STDOUT, cwd=HERE,
    )
    try:
        output, _ = await asyncio.wait_for(process.communicate(), STEP_SECONDS)
    except BaseException:
        process.kill()
        raise
    assert process.returncode == 0, f"{' '.join(command)}: {output.decode()}"
    return output.decode()


async def mosquitto_tools(_):
    async with broker() as server:
        common = ["-h", "127.0.0.1", "-p", str(server.mqtt_port), "-V"]
        for version in VERSIONS:
            for qos in "012":
                options = [*common, "mqttv" + version, "-q", qos, "-t", f"m/{version}/{qos}"]
                # The session waits, whichever of the two is faster.
                lasting = ["-i", f"sub-{version}-{qos}", "-c", *(["-x", "100"] if version == "5" else [])]
                if qos != "0":
                    await run("mosquitto_sub", *options, *lasting, "-E")
                await run("mosquitto_pub", *options, "-m", "hello", *(["-r"] if qos == "0" else []))
                got = await run("mosquitto_sub", *options, *lasting, "-C", "1", "-F", "%t %q %p")
                assert got == f"m/{version}/{qos} {qos} hello\n", got


async def mosquitto_bridge(_):
    """A bridge with its defaults, for one topic in both directions."""
    def check(*brokers):
        devices = [Device(at, "device", "311") for at in brokers]
        for device in devices:
            device.subscribe("both/+", 1)
            # Once it has crossed, the bridge has subscribed.
            assert device.receive()[1] == "ready"
        for number, sender in enumerate(devices * 3):
            sender.publish("both/a b", str(number), 1, True)
            assert [device.receive()[1] for device in devices] == [str(number)] * 2
        for device in devices:
            device.leave()

    async with broker() as server:
        await run("mosquitto_pub", "-h", "127.0.0.1", "-p", str(server.mqtt_port), "-q", "1", "-r", "-t", "both/x", "-m", "ready")
        with socket.create_server(("127.0.0.1", 0)) as free:
            other = types.SimpleNamespace(mqtt_port=free.getsockname()[1])
        with tempfile.NamedTemporaryFile("w") as config:
            config.write(
                f"listener {other.mqtt_port} 127.0.0.1\nallow_anonymous true\n"
                f"connection nats\naddress 127.0.0.1:{server.mqtt_port}\ntopic both/# both 1\n"
            )
            config.flush()
            process = await asyncio.create_subprocess_exec("/usr/sbin/mosquitto", "-c", config.name, stderr=asyncio.subprocess.PIPE)
            try:
                await asyncio.wait_for(process.stderr.readuntil(b" running"), STEP_SECONDS)
                await in_thread(check, server, other)
            finally:
                process.kill()
                log = (await process.communicate())[1].decode()
            assert "Refused" not in log, log


async def mqtt_js(_):
    async with broker() as server:
        for url in (f"mqtt://127.0.0.1:{server.mqtt_port}", f"ws://127.0.0.1:{server.websocket_port}/mqtt"):
            for version in ("4", "5"):
                await run("node", "devices.mjs", url, version)


SCENARIOS = [
    paho_in_all_qualities, paho_over_websocket, applications_and_devices,
    sessions_and_retained_messages_survive, a_last_will, mosquitto_tools, mosquitto_bridge, mqtt_js,
]

if __name__ == "__main__":
    sys.exit(asyncio.run(run_all("mqtt", SCENARIOS)))
