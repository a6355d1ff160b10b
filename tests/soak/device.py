"""An MQTT device on paho, with a persistent session, that receives what it publishes with QoS 1. clients.go says what it prints."""

import os
import threading
import time

import paho.mqtt.client as paho


def say(*words):
    # One write, because two threads print.
    os.write(1, f"{' '.join(map(str, words))}\n".encode())


def on_subscribe(client, _, __, codes, ___):
    if codes[0].is_failure:
        say("subscriber", "error", codes[0])
        client.subscribe("device", 1)
    else:
        subscribed.set()


subscribed = threading.Event()
device = paho.Client(paho.CallbackAPIVersion.VERSION2, client_id="device", clean_session=False)
device.on_connect = lambda client, *_: client.subscribe("device", 1)
device.on_subscribe = on_subscribe
device.on_disconnect = lambda *_: say("subscriber", "error", "disconnected")
device.on_message = lambda _, __, message: say("subscriber", "ok", int(message.payload))
host, port = os.environ["SOAK_MQTT"].split(":")
device.connect_async(host, int(port))
device.loop_start()
subscribed.wait()

number = int(os.environ["SOAK_FIRST"])
while True:
    try:
        if not device.is_connected():
            raise RuntimeError("not connected")
        sent = device.publish("device", str(number), 1)
        sent.wait_for_publish(5)
        if not sent.is_published():
            raise RuntimeError("no PUBACK")
        say("publisher", "ok", number)
        number += 1
    except RuntimeError as error:
        say("publisher", "error", error)
    time.sleep(int(os.environ["SOAK_INTERVAL_MS"]) / 1000)
