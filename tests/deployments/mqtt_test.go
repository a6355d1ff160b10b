package deployments

import (
	"fmt"
	"testing"

	mqtt "github.com/eclipse/paho.mqtt.golang"
	"github.com/nats-io/nats.go/jetstream"
)

func TestMQTTDevices(t *testing.T) {
	deploy(t, func(d *deployment) {
		servers := d.start("mqtt.conf", links{}, "broker")
		backend := d.connect(urls(servers...), user("backend"))
		history := must(jetStream(backend).CreateStream(ctx, jetstream.StreamConfig{Name: "HISTORY", Subjects: []string{"meters.water"}}))
		d.refused(servers, user("meter"))

		// The two readers subscribe only once. Their sessions collect the readings while the readers are away.
		readers := []string{"display", "utility"}
		for _, name := range readers {
			reader := d.connectDevice(name)
			complete(reader.Subscribe("meters/+", 2, nil))
			reader.leave()
		}
		// An import carries only QoS 0, so UTILITY also sources the messages that HOMES stores for QoS 1 and 2.
		utility := jetStream(d.connect(urls(servers...), user("utility")))
		messages := must(utility.Stream(ctx, "$MQTT_msgs")).CachedInfo().Config
		messages.Sources = []*jetstream.StreamSource{{
			Name: "$MQTT_msgs", FilterSubject: "$MQTT.msgs.meters.*",
			External: &jetstream.ExternalStream{APIPrefix: "homes.api", DeliverPrefix: "homes.deliver"},
		}}
		must(utility.UpdateStream(ctx, messages))

		d.check(func() {
			// An interest stream keeps a message for a source only while the source has its consumer.
			eventually(func() error {
				source := must(utility.Stream(ctx, "$MQTT_msgs")).CachedInfo().Sources[0]
				return errorUnless(source.Active >= 0, "the source is not connected")
			})
			value, former := fmt.Sprint(d.round), fmt.Sprint(d.round-1)
			meter := d.connectDevice("meter")
			var connected []device
			for _, name := range readers {
				reader := d.connectDevice(name)
				if d.round > 1 {
					reader.expect("meters/water", former)
				}
				connected = append(connected, reader)
			}
			for _, qos := range []byte{2, 1, 0} {
				topic := fmt.Sprint("meters/qos", qos)
				complete(meter.Publish(topic, qos, false, value))
				for _, reader := range connected {
					reader.expect(topic, value)
				}
			}
			for _, reader := range connected {
				reader.leave()
			}

			// A Go server loads retained messages in the background after the first connection, so this comes late.
			if d.round > 1 {
				complete(meter.Subscribe("state", 0, nil))
				require(meter.expect("state", former).Retained(), "the state is not marked as retained")
				complete(meter.Unsubscribe("state"))
			}

			// These two messages must survive the next restart.
			complete(meter.Publish("meters/water", 1, false, value))
			complete(meter.Publish("state", 1, true, value))
			meter.leave()
			d.waitForRounds(history, "meters.water")
		})
	})
}

// device is an MQTT client with a persistent session.
type device struct {
	mqtt.Client
	name     string
	messages chan mqtt.Message
}

func (d *deployment) connectDevice(name string) device {
	messages := make(chan mqtt.Message, 100)
	client := mqtt.NewClient(mqtt.NewClientOptions().
		AddBroker(d.address("mqtt", "broker")).SetProtocolVersion(4).SetAutoReconnect(false).
		SetClientID(name).SetCleanSession(false).SetUsername(name).SetPassword(name + "-secret").
		SetDefaultPublishHandler(func(_ mqtt.Client, message mqtt.Message) {
			message.Ack()
			messages <- message
		}))
	complete(client.Connect())
	return device{client, name, messages}
}

// expect checks the next message, so a duplicate fails the following call.
func (d device) expect(topic, payload string) mqtt.Message {
	message := receive(d.messages, topic+" at "+d.name)
	require(message.Topic() == topic && string(message.Payload()) == payload,
		"%s gets %q on %s instead of %q on %s", d.name, message.Payload(), message.Topic(), payload, topic)
	return message
}

func (d device) leave() { d.Disconnect(uint(requestTime.Milliseconds())) }

func complete(token mqtt.Token) {
	receive(token.Done(), "an MQTT acknowledgement")
	ok(token.Error())
}
