// The comparison of a stream with three replicas and a Kafka partition with three replicas.
// The workloads are those of streams.go, and kafka.go runs the brokers.

package main

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/nats-io/nats.go/jetstream"
	"github.com/twmb/franz-go/pkg/kgo"
	"rig"
)

// durability says whether the servers sync a message before they acknowledge it.
type durability int

const (
	synced durability = iota
	unsynced
)

// Kafka stores and replicates a batch as one unit, so a comparison without large batches would hide its strength.
var replicaWorkloads = slices.Insert(slices.Clone(streamComparison.workloads), 3,
	workload{"Append, batches of 1,000", appendMessages, 1, 1000})

func replicaComparisons(kafka *kafkaCluster) []comparison {
	with := func(section string, mode durability) comparison {
		return comparison{
			section:   section,
			version:   []string{"java", "kafka.Kafka", "--version"},
			ours:      func(w workload, d *deployment) (operations, error) { return startOurReplicas(mode, w, d) },
			other:     func(w workload, d *deployment) (operations, error) { return startPartition(kafka, mode, w, d) },
			workloads: replicaWorkloads,
			prepare:   kafka.prepare,
		}
	}
	return []comparison{with("KafkaSynced", synced), with("KafkaUnsynced", unsynced)}
}

type ourReplicas struct{ ourStream }

func startOurReplicas(mode durability, w workload, d *deployment) (operations, error) {
	settings := "sync_interval: always"
	if mode == unsynced {
		settings = `sync_interval: "2m"`
	}
	if err := d.startOurs(replicaCount, "", settings); err != nil {
		return operations{}, err
	}
	leader, err := createOurReplicas(d)
	if err != nil {
		return operations{}, err
	}
	// Kafka's clients always connect to the leader.
	return streamOperations(w, func(int) (_ streamClient, err error) {
		var c ourReplicas
		if c.js, err = d.connectToOurs(leader); err != nil {
			return nil, err
		}
		if c.stream, err = c.js.Stream(background, streamName); err != nil {
			return nil, err
		}
		c.worker, err = c.stream.Consumer(background, workerName)
		return c, err
	})
}

// createOurReplicas creates the stream and its consumer, and returns the number of the stream's leader.
func createOurReplicas(d *deployment) (leader int, err error) {
	js, err := d.connectToOurs(0)
	if err != nil {
		return 0, err
	}
	stream, err := js.CreateStream(background, jetstream.StreamConfig{Name: streamName, Replicas: replicaCount})
	if err != nil {
		return 0, err
	}
	if _, err := stream.CreateConsumer(background, jetstream.ConsumerConfig{Durable: workerName}); err != nil {
		return 0, err
	}
	err = rig.Eventually(patience, func() (err error) {
		name, err := leaderOfCurrentReplicas(stream)
		leader = slices.IndexFunc(d.Nodes, func(n *rig.Node) bool { return n.Name == name })
		return err
	})
	return leader, err
}

// leaderOfCurrentReplicas returns the name of the stream's leader, or an error unless all replicas are up to date.
func leaderOfCurrentReplicas(stream jetstream.Stream) (string, error) {
	info, err := stream.Info(background)
	if err != nil {
		return "", err
	}
	if info.Cluster == nil || info.Cluster.Leader == "" {
		return "", errors.New("the stream has no leader")
	}
	current := 1
	for _, follower := range info.Cluster.Replicas {
		if follower.Current && follower.Lag == 0 {
			current++
		}
	}
	return info.Cluster.Leader, expect("the number of current replicas", current, replicaCount)
}

// counts also checks the replicas, and reads every message back.
func (c ourReplicas) counts() (stored, unacknowledged int, err error) {
	if stored, unacknowledged, err = c.ourStream.counts(); err != nil {
		return 0, 0, err
	}
	if err := rig.Eventually(patience, func() error {
		_, err := leaderOfCurrentReplicas(c.stream)
		return err
	}); err != nil {
		return 0, 0, err
	}
	return stored, unacknowledged, c.readBack(stored)
}

func (c ourReplicas) readBack(count int) error {
	reader, err := c.stream.OrderedConsumer(background, jetstream.OrderedConsumerConfig{})
	if err != nil {
		return err
	}
	messages, err := reader.Messages(jetstream.PullMaxMessages(10_000))
	if err != nil {
		return err
	}
	defer messages.Stop()

	for position := range count {
		message, err := messages.Next(jetstream.NextMaxWait(patience))
		if err != nil {
			return err
		}
		metadata, err := message.Metadata()
		if err != nil {
			return err
		}
		if err := expectMessage(int(metadata.Sequence.Stream)-1, position, message.Data()); err != nil {
			return err
		}
	}
	return nil
}

// partition is one client of a Kafka topic that has one partition.
type partition struct {
	*kgo.Client
	kafka *kafkaCluster
	// The consumer group has the topic's name too.
	topic  string
	action action
	// The offset of the next message that this client must receive.
	nextOffset int
}

func startPartition(kafka *kafkaCluster, mode durability, w workload, d *deployment) (operations, error) {
	d.borrowed = kafka.brokers.programs
	topic, err := kafka.replaceTopic(mode)
	if err != nil {
		return operations{}, err
	}
	return streamOperations(w, func(int) (streamClient, error) {
		// Equal payloads would compress to almost nothing. ProduceSync ends the client's default linger as soon as it has
		// queued its messages, so a batch leaves at once and in one request.
		options := []kgo.Opt{kgo.DefaultProduceTopic(topic), kgo.RequiredAcks(kgo.AllISRAcks()),
			kgo.ProducerBatchCompression(kgo.NoCompression()), kgo.RecordDeliveryTimeout(patience)}
		if w.action == passJobs {
			options = append(options, kgo.ConsumeTopics(topic), kgo.ConsumerGroup(topic), kgo.DisableAutoCommit())
		}
		client, err := kafka.connect(options...)
		if err != nil {
			return nil, err
		}
		d.disconnects = append(d.disconnects, client.Close)
		return &partition{Client: client, kafka: kafka, topic: topic, action: w.action}, nil
	})
}

func (c *partition) appendBatch(size int) error {
	records := make([]*kgo.Record, size)
	for at := range records {
		records[at] = kgo.SliceRecord(payload)
	}
	return c.ProduceSync(background, records...).FirstErr()
}

func (c *partition) consumeBatch(size int) error {
	if err := c.readUntil(c.nextOffset + size); err != nil {
		return err
	}
	return c.CommitUncommittedOffsets(background)
}

// readUntil receives and checks the messages before the given offset.
func (c *partition) readUntil(end int) error {
	request, cancel := context.WithTimeout(background, patience)
	defer cancel()
	for c.nextOffset < end {
		fetches := c.PollFetches(request)
		if err := fetches.Err(); err != nil {
			return err
		}
		for record := range fetches.RecordsAll() {
			if err := expectMessage(int(record.Offset), c.nextOffset, record.Value); err != nil {
				return err
			}
			c.nextOffset++
		}
	}
	return expect("the number of received messages", c.nextOffset, end)
}

// counts also checks the replicas, and reads every message back.
func (c *partition) counts() (stored, unacknowledged int, err error) {
	if err := c.kafka.checkReplicas(c.topic); err != nil {
		return 0, 0, err
	}
	ends, err := c.kafka.admin.ListEndOffsets(background, c.topic)
	if err := errors.Join(err, ends.Error()); err != nil {
		return 0, 0, err
	}
	stored = int(ends[c.topic][0].Offset)
	if c.action == passJobs {
		commits, err := c.kafka.admin.FetchOffsets(background, c.topic)
		if err := errors.Join(err, commits.Error()); err != nil {
			return 0, 0, err
		}
		unacknowledged = stored - int(commits[c.topic][0].At)
	}

	client, err := c.kafka.connect(kgo.ConsumeTopics(c.topic))
	if err != nil {
		return 0, 0, err
	}
	defer client.Close()
	reader := partition{Client: client}
	return stored, unacknowledged, reader.readUntil(stored)
}

// expectMessage checks a message that was read back. Positions begin at zero.
func expectMessage(position, wantedPosition int, content []byte) error {
	if !bytes.Equal(content, payload) {
		return fmt.Errorf("the message at position %d has the wrong payload %q", position, content)
	}
	return expect("the position of the message", position, wantedPosition)
}
