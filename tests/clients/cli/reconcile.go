// Manages a replicated stream and consumer through jsm.go as NACK and Terraform do: create, read back, compare,
// update, delete. A field that does not come back as it was sent would make them update it for ever.
package main

import (
	"bytes"
	"encoding/json"
	"fmt"
	"log"
	"os"
	"reflect"
	"strings"
	"time"

	"github.com/nats-io/jsm.go"
	"github.com/nats-io/jsm.go/api"
	"github.com/nats-io/jsm.go/registry"
	"github.com/nats-io/nats.go"
	"github.com/santhosh-tekuri/jsonschema/v5"
)

// schemas checks requests and responses against the JSON schemas of the API.
type schemas struct{}

func (schemas) ValidateStruct(data any, kind string) (bool, []string) {
	schema := must(jsonschema.CompileString("schema.json", string(must(registry.Schema(kind)))))
	if err := schema.Validate(fields(data)); err != nil {
		return false, []string{fmt.Sprintf("%s: %#v", kind, err)}
	}
	return true, nil
}

func check(err error) {
	if err != nil {
		log.Panic(err)
	}
}

func must[T any](value T, err error) T {
	check(err)
	return value
}

func fields(value any) (all map[string]any) {
	decoder := json.NewDecoder(bytes.NewReader(must(json.Marshal(value))))
	decoder.UseNumber()
	check(decoder.Decode(&all))
	return all
}

// same compares configurations without the metadata that servers add.
func same(wanted, found any) {
	both := []map[string]any{fields(wanted), fields(found)}
	for _, config := range both {
		metadata, _ := config["metadata"].(map[string]any)
		for key := range metadata {
			if strings.HasPrefix(key, "_nats.") {
				delete(metadata, key)
			}
		}
	}
	if !reflect.DeepEqual(both[0], both[1]) {
		log.Panicf("wanted %v\nfound  %v", both[0], both[1])
	}
}

func refused(err error, code uint16) {
	if !jsm.IsNatsError(err, code) {
		log.Panicf("expected error %d, got %v", code, err)
	}
}

func main() {
	connection := must(nats.Connect(os.Args[1]))
	manager := must(jsm.New(connection, jsm.WithAPIValidation(schemas{}), jsm.WithPedanticRequests(),
		jsm.WithTimeout(15*time.Second)))
	if level := must(manager.JetStreamAccountInfo()).API.Level; level < 4 {
		log.Panicf("API level %d", level)
	}
	_, err := manager.LoadStream("MANAGED")
	refused(err, 10059)

	config := api.StreamConfig{
		Name: "MANAGED", Description: "managed", Subjects: []string{"managed.>"}, Replicas: 3,
		MaxConsumers: 10, MaxMsgsPer: 5, MaxMsgs: 1000, MaxBytes: 1 << 20, MaxMsgSize: 1024,
		MaxAge: time.Hour, Duplicates: time.Minute, Discard: api.DiscardNew, DiscardNewPer: true,
		Compression: api.S2Compression, FirstSeq: 10, AllowDirect: true, AllowMsgTTL: true, AllowAtomicPublish: true,
		DenyDelete: true, Placement: &api.Placement{Cluster: "C"}, Metadata: map[string]string{"owner": "team"},
		RePublish:        &api.RePublish{Source: "managed.>", Destination: "seen.>", HeadersOnly: true},
		SubjectTransform: &api.SubjectTransformConfig{Source: "managed.old.*", Destination: "managed.new.{{wildcard(1)}}"},
		ConsumerLimits:   api.StreamConsumerLimits{MaxAckPending: 500, InactiveThreshold: time.Hour},
	}
	stream := must(manager.LoadOrNewStreamFromDefault(config.Name, config))
	same(config, must(manager.LoadStream(config.Name)).Configuration())
	config.MaxMsgs, config.Subjects = 2000, []string{"managed.>", "more"}
	check(stream.UpdateConfiguration(config))
	same(config, must(manager.LoadStream(config.Name)).Configuration())
	refused(stream.UpdateConfiguration(config, jsm.MemoryStorage()), 10052)

	wanted := api.ConsumerConfig{
		Name: "WORK", Durable: "WORK", Description: "managed", AckPolicy: api.AckExplicit, Replicas: 3,
		AckWait: time.Second, BackOff: []time.Duration{time.Second, time.Minute}, MaxDeliver: 5,
		DeliverPolicy: api.DeliverByStartSequence, OptStartSeq: 10, FilterSubjects: []string{"managed.a", "managed.b"},
		MaxAckPending: 100, MaxWaiting: 10, MaxRequestBatch: 50, MaxRequestExpires: time.Minute,
		InactiveThreshold: time.Hour, SampleFrequency: "50%", Metadata: map[string]string{"owner": "team"},
		PriorityGroups: []string{"jobs"}, PriorityPolicy: api.PriorityPinnedClient, PinnedTTL: time.Minute,
	}
	consumer := must(stream.LoadOrNewConsumerFromDefault(wanted.Name, wanted))
	same(wanted, must(stream.LoadConsumer(wanted.Name)).Configuration())
	wanted.MaxAckPending = 200
	check(consumer.UpdateConfiguration(jsm.MaxAckPending(200)))
	same(wanted, must(stream.LoadConsumer(wanted.Name)).Configuration())
	if !must(consumer.Pause(time.Now().Add(time.Hour))).Paused {
		log.Panic("the consumer is not paused")
	}
	check(consumer.Resume())

	streams, missing, _, err := manager.Streams(&jsm.StreamNamesFilter{Subject: "more"})
	check(err)
	consumers, lost, _, err := manager.Consumers(config.Name)
	check(err)
	if len(streams) != 1 || len(consumers) != 1 || len(missing)+len(lost) > 0 {
		log.Panicf("listed %v and %v, without %v and %v", streams, consumers, missing, lost)
	}
	for _, peers := range []api.ClusterInfo{must(stream.ClusterInfo()), must(consumer.ClusterInfo())} {
		if peers.Leader == "" || len(peers.Replicas) != 2 {
			log.Panicf("peers %+v", peers)
		}
	}

	check(consumer.Delete())
	_, err = stream.LoadConsumer(wanted.Name)
	refused(err, 10014)
	check(stream.Delete())
	refused(manager.DeleteStream(config.Name), 10059)
}
