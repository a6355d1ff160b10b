package main

import (
	"errors"
	"fmt"
	"os"
	"os/user"
	"path/filepath"
	"strings"
	"time"

	mqtt "github.com/eclipse/paho.mqtt.golang"
	"rig"
)

// The action of an MQTT workload is its QoS.
const (
	atMostOnce action = iota
	atLeastOnce
)

var mqttComparison = comparison{
	section: "MQTT",
	version: []string{"mosquitto", "-h"},
	ours:    startOurBroker,
	other:   startMosquitto,
	workloads: []workload{
		{"QoS 0, one at a time", atMostOnce, 1, 1},
		{"QoS 0, 8 publishers, batches of 100", atMostOnce, 8, 100},
		{"QoS 1, one at a time", atLeastOnce, 1, 1},
		{"QoS 1, 32 publishers", atLeastOnce, 32, 1},
	},
}

func startOurBroker(w workload, d *deployment) (operations, error) {
	addresses, err := d.addresses(1)
	if err == nil {
		err = d.startOurs(1, fmt.Sprintf("mqtt { listen: %q }", addresses[0]), `sync_interval: "2m"`)
	}
	if err != nil {
		return operations{}, err
	}
	return connectDevices(w, d, addresses[0])
}

func startMosquitto(w workload, d *deployment) (operations, error) {
	addresses, err := d.addresses(1)
	account, accountError := user.Current()
	if err := errors.Join(err, accountError); err != nil {
		return operations{}, err
	}
	host, port, _ := strings.Cut(addresses[0], ":")
	// Without set_tcp_nodelay, a delivery can wait 40 ms for the kernel's delayed acknowledgement.
	settings := fmt.Sprintf("listener %s %s\nuser %s\nallow_anonymous true\nset_tcp_nodelay true\npersistence true\nautosave_interval 120\n",
		port, host, account.Username)
	if err := os.WriteFile(filepath.Join(d.Directory, "mosquitto.conf"), []byte(settings), 0o644); err != nil {
		return operations{}, err
	}
	if err := d.startOther("mosquitto", "-c", "mosquitto.conf"); err != nil {
		return operations{}, err
	}
	return connectDevices(w, d, addresses[0])
}

// connectDevices gives each publisher a topic and a subscriber with a persistent session.
func connectDevices(w workload, d *deployment, address string) (o operations, err error) {
	qos := byte(w.action)
	for number := range w.clients {
		topic := fmt.Sprint("devices/", number)
		publisher, publisherError := connectDevice(d, address, fmt.Sprint("publisher", number))
		subscriber, subscriberError := connectDevice(d, address, fmt.Sprint("subscriber", number))
		if err := errors.Join(publisherError, subscriberError); err != nil {
			return o, err
		}
		sizes := make(chan int, w.batch)
		onMessage := func(_ mqtt.Client, message mqtt.Message) { sizes <- len(message.Payload()) }
		if err := await(subscriber.Subscribe(topic, qos, onMessage)); err != nil {
			return o, err
		}

		timeout := time.NewTimer(patience)
		o.clients = append(o.clients, func() error {
			var last mqtt.Token
			for range w.batch {
				last = publisher.Publish(topic, qos, false, payload)
			}
			timeout.Reset(patience)
			for range w.batch {
				select {
				case size := <-sizes:
					if err := expect("a message's size", size, payloadSize); err != nil {
						return err
					}
				case <-timeout.C:
					return errors.New("a message is missing")
				}
			}
			return await(last)
		})
	}
	return o, nil
}

func connectDevice(d *deployment, address, id string) (mqtt.Client, error) {
	options := mqtt.NewClientOptions().AddBroker("tcp://" + address).SetClientID(id)
	device := mqtt.NewClient(options.SetProtocolVersion(4).SetCleanSession(false).SetAutoReconnect(false))
	d.disconnects = append(d.disconnects, func() { device.Disconnect(0) })
	return device, rig.Eventually(patience, func() error { return await(device.Connect()) })
}

func await(token mqtt.Token) error {
	if !token.WaitTimeout(patience) {
		return errors.New("the broker does not answer")
	}
	return token.Error()
}
