package main

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"strconv"
	"time"

	"github.com/nats-io/nats.go"
	"github.com/nats-io/nats.go/jetstream"
)

// kind says what an operation does to the stream, and so how the stream is filled before a run and checked afterwards.
type kind int

const (
	// Each operation stores one message.
	writes kind = iota
	// Each operation stores one message, which the worker acknowledges.
	passesJobs
	// Each operation acknowledges one message of the supply.
	consumes
	// Each operation removes one message of the supply.
	removes
	reads
)

// operation is what the clients repeat during a run.
type operation struct {
	name                                            string
	kind                                            kind
	needsWorker, needsUniqueSubjects, addsConsumers bool
	// step does some operations, checks their replies, and returns their number. Zero means that the supply is used up.
	step func(*client) (int, error)
}

// The number of messages that a client publishes or fetches before it waits.
const window = 100

// The name of the get that is linearizable on this server. All other reads are eventual.
const getAtLeader = "get at the leader"

var (
	publishPipelined = &operation{name: "pipelined publish", step: pipelined(func(int) nats.Header { return nil })}
	publishWithTTL   = &operation{name: "pipelined publish with a TTL", step: pipelined(header("Nats-TTL", "1s"))}
	rollup           = &operation{name: "pipelined rollup", step: pipelined(header("Nats-Rollup", "sub"))}
	atomicBatch      = &operation{name: "atomic batch of 5", step: (*client).publishBatch}
	job              = &operation{name: "publish, fetch and confirmed ack", kind: passesJobs, needsWorker: true, step: (*client).passJob}
	confirmedAck     = &operation{name: "confirmed ack", kind: consumes, needsWorker: true, step: consuming(10, confirm)}
	eraseMessage     = &operation{name: "erase a message", kind: removes, step: removing(func(c *client, number int) error {
		return c.stream.SecureDeleteMsg(background, c.sequenceOf(number))
	})}
)

// A new entry changes the workloads of every seed.
var operations = []*operation{
	{name: "publish", step: (*client).publishOne},
	publishPipelined,
	{name: "pipelined publish with an id", step: pipelined(func(number int) nats.Header {
		return nats.Header{"Nats-Msg-Id": {strconv.Itoa(number)}}
	})},
	publishWithTTL,
	rollup,
	atomicBatch,
	{name: "compare-and-set", step: (*client).compareAndSet},
	job,
	confirmedAck,
	{name: "fetch 100 and ack", kind: consumes, needsWorker: true, step: consuming(window, jetstream.Msg.Ack)},
	{name: "fetch 1 and ack", kind: consumes, needsWorker: true, step: consuming(1, jetstream.Msg.Ack)},
	{name: "NAK, then ack", kind: consumes, needsWorker: true, step: (*client).nakThenAck},
	eraseMessage,
	{name: "delete a message", kind: removes, step: removing(func(c *client, number int) error {
		return c.stream.DeleteMsg(background, c.sequenceOf(number))
	})},
	{name: "purge a subject", kind: removes, needsUniqueSubjects: true, step: removing(func(c *client, number int) error {
		return c.stream.Purge(background, jetstream.WithPurgeSubject(c.supplySubject(number)))
	})},
	{name: "get by sequence", kind: reads, step: reading(func(c *client, number int) error {
		message, err := c.stream.GetMsg(background, c.sequenceOf(number))
		return c.checkPayload(number, message, err)
	})},
	{name: getAtLeader, kind: reads, step: reading(func(c *client, number int) error {
		message, err := c.stream.GetMsg(background, c.sequenceOf(number))
		return c.checkPayload(number, message, err)
	})},
	{name: "get by subject", kind: reads, needsUniqueSubjects: true, step: reading(func(c *client, number int) error {
		message, err := c.stream.GetLastMsgForSubject(background, c.supplySubject(number))
		return c.checkPayload(number, message, err)
	})},
	{name: "replay", kind: reads, addsConsumers: true, step: func(c *client) (int, error) {
		return c.replay(c.name+".live.>", nats.DeliverAll(), c.supply)
	}},
	{name: "replay a tenth", kind: reads, addsConsumers: true, step: func(c *client) (int, error) {
		return c.replay(c.name+".live.9.*", nats.DeliverAll(), c.supply/10)
	}},
	{name: "watch a tenth of the keys", kind: reads, addsConsumers: true, needsUniqueSubjects: true, step: func(c *client) (int, error) {
		return c.replay(c.name+".live.9.*", nats.DeliverLastPerSubject(), c.supply/10)
	}},
	{name: "watch one key", kind: reads, addsConsumers: true, needsUniqueSubjects: true, step: reading(func(c *client, number int) error {
		return errorOf(c.replay(c.supplySubject(number), nats.DeliverLastPerSubject(), 1))
	})},
	{name: "create and delete a durable", kind: reads, step: (*client).createAndDeleteDurable},
	{name: "consumer info", kind: reads, needsWorker: true, step: reading(func(c *client, _ int) error {
		info, err := c.consumer.Info(background)
		if err != nil {
			return err
		}
		return expect("num_pending", int(info.NumPending), c.supply)
	})},
	{name: "stream info with a filter", kind: reads, needsUniqueSubjects: true, step: reading(func(c *client, number int) error {
		info, err := c.stream.Info(background, jetstream.WithSubjectFilter(c.supplySubject(number)))
		if err != nil {
			return err
		}
		return expect("the number of subjects", len(info.State.Subjects), 1)
	})},
}

// claim returns the first of `count` numbers that no other client gets.
func (t *trial) claim(count int) int { return int(t.claimed.Add(int64(count))) - count }

// claimSupply returns how many messages of the supply the caller may use up, at most `count`.
func (t *trial) claimSupply(count int) int { return max(0, min(count, t.supply-t.claim(count))) }

// scattered visits each message of the supply once, but not in order. The factor is a prime that divides no supply.
func (t *trial) scattered(number int) int { return number * 7919 % t.supply }

func (t *trial) sequenceOf(number int) uint64 { return t.before.LastSeq - uint64(t.supply-1-number) }

func (t *trial) message(number int) *nats.Msg {
	return &nats.Msg{Subject: t.keySubject(number), Data: payload(number, t.size)}
}

func (t *trial) checkPayload(number int, message *jetstream.RawStreamMsg, err error) error {
	if err == nil && !bytes.Equal(message.Data, payload(number, t.size)) {
		return fmt.Errorf("message %d has another payload", message.Sequence)
	}
	return err
}

func header(name, value string) func(int) nats.Header {
	return func(int) nats.Header { return nats.Header{name: {value}} }
}

func pipelined(header func(number int) nats.Header) func(*client) (int, error) {
	return func(c *client) (int, error) {
		return window, c.publishAll(c.claim(window), window, func(number int) *nats.Msg {
			message := c.message(number)
			message.Header = header(number)
			return message
		})
	}
}

func consuming(batch int, acknowledge func(jetstream.Msg) error) func(*client) (int, error) {
	return func(c *client) (int, error) {
		count := c.claimSupply(batch)
		return count, c.fetch(count, acknowledge)
	}
}

func removing(remove func(c *client, number int) error) func(*client) (int, error) {
	return func(c *client) (int, error) {
		number := c.claim(1)
		if number >= c.supply {
			return 0, nil
		}
		return 1, remove(c, c.scattered(number))
	}
}

func reading(read func(c *client, number int) error) func(*client) (int, error) {
	return func(c *client) (int, error) { return 1, read(c, c.scattered(c.claim(1))) }
}

func confirm(message jetstream.Msg) error {
	ctx, cancel := context.WithTimeout(background, patience)
	defer cancel()
	return message.DoubleAck(ctx)
}

func (c *client) publishOne() (int, error) {
	return 1, errorOf(c.js.PublishMsg(background, c.message(c.claim(1))))
}

func (c *client) publishAll(first, count int, message func(number int) *nats.Msg) (err error) {
	futures := make([]jetstream.PubAckFuture, count)
	for at := range futures {
		if futures[at], err = c.js.PublishMsgAsync(message(first + at)); err != nil {
			return err
		}
	}
	for _, future := range futures {
		select {
		case <-future.Ok():
		case err := <-future.Err():
			return err
		}
	}
	return nil
}

func (c *client) publishBatch() (int, error) {
	const count = 5
	first := c.claim(count)
	part := func(position int) *nats.Msg {
		message := c.message(first + position - 1)
		message.Header = nats.Header{"Nats-Batch-Id": {strconv.Itoa(first)}, "Nats-Batch-Sequence": {strconv.Itoa(position)}}
		return message
	}
	for position := 1; position < count; position++ {
		if err := c.conn.PublishMsg(part(position)); err != nil {
			return 0, err
		}
	}
	last := part(count)
	last.Header.Set("Nats-Batch-Commit", "1")
	reply, err := c.conn.RequestMsg(last, patience)
	if err != nil {
		return 0, err
	}
	var ack struct{ Count int }
	if json.Unmarshal(reply.Data, &ack) != nil || ack.Count != count {
		return 0, fmt.Errorf("the reply to a commit is %s", reply.Data)
	}
	return count, nil
}

// compareAndSet updates a key that only this client writes.
func (c *client) compareAndSet() (int, error) {
	subject, data := fmt.Sprint(c.name, ".live.lock.", c.number), payload(c.claim(1), c.size)
	ack, err := c.js.Publish(background, subject, data, jetstream.WithExpectLastSequencePerSubject(c.revision))
	var refusal *jetstream.APIError
	if c.limit == shortMaxAge && errors.As(err, &refusal) && refusal.ErrorCode == jetstream.JSErrCodeStreamWrongLastSequence {
		// The key has expired while this client stalled.
		ack, err = c.js.Publish(background, subject, data, jetstream.WithExpectLastSequencePerSubject(0))
	}
	if err != nil {
		return 0, err
	}
	c.revision = ack.Sequence
	return 1, nil
}

// passJob gives each job a subject of its own, so that no history limit removes a job.
func (c *client) passJob() (int, error) {
	number := c.claim(1)
	if _, err := c.js.Publish(background, c.uniqueSubject(number), payload(number, c.size)); err != nil {
		return 0, err
	}
	return 1, c.fetch(1, confirm)
}

// nakThenAck fetches until this client has acknowledged ten messages, each after its second delivery.
func (c *client) nakThenAck() (int, error) {
	count := c.claimSupply(10)
	for left := count; left > 0; {
		err := c.fetch(left, func(message jetstream.Msg) error {
			position, err := message.Metadata()
			if err != nil {
				return err
			}
			if position.NumDelivered == 1 {
				return message.Nak()
			}
			left--
			return message.Ack()
		})
		if err != nil {
			return 0, err
		}
	}
	return count, nil
}

// fetch handles exactly `count` messages of the worker.
func (c *client) fetch(count int, handle func(jetstream.Msg) error) error {
	if count == 0 {
		return nil
	}
	batch, err := c.consumer.Fetch(count, jetstream.FetchMaxWait(patience))
	if err != nil {
		return err
	}
	received := 0
	for message := range batch.Messages() {
		received++
		if err := handle(message); err != nil {
			return err
		}
	}
	return errors.Join(batch.Error(), expect("the size of a batch", received, count))
}

// subscribeInOrder creates the ordered push consumer with which the client libraries watch keys and read objects.
func (c *client) subscribeInOrder(filter string, start nats.SubOpt, handle func(*nats.MsgMetadata)) (*nats.Subscription, error) {
	js, err := c.conn.JetStream(nats.MaxWait(patience))
	if err != nil {
		return nil, err
	}
	return js.Subscribe(filter, func(message *nats.Msg) {
		if position, err := message.Metadata(); err == nil {
			handle(position)
		}
	}, nats.BindStream(c.name), nats.OrderedConsumer(), start)
}

// replay creates a consumer, reads `count` messages, and deletes the consumer.
func (c *client) replay(filter string, start nats.SubOpt, count int) (int, error) {
	if filter == c.name+".live.>" && c.hasPending() {
		count += c.scale
	}
	finished := make(chan error, 1)
	received := 0
	subscription, err := c.subscribeInOrder(filter, start, func(position *nats.MsgMetadata) {
		if received++; received == count {
			finished <- expect("the number of further messages", position.NumPending, 0)
		}
	})
	if err != nil {
		return 0, err
	}
	select {
	case err = <-finished:
	case <-time.After(patience):
		err = fmt.Errorf("a replay of %d messages does not end", count)
	}
	return count, errors.Join(err, subscription.Unsubscribe())
}

func (c *client) createAndDeleteDurable() (int, error) {
	name := fmt.Sprint("brief", c.claim(1))
	if err := c.createDurable(name, name); err != nil {
		return 0, err
	}
	return 1, c.stream.DeleteConsumer(background, name)
}
