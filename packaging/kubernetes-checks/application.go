// The application of packaging/kubernetes-test. It uses the official client, and knows only the address of the Service.
//
//	application traffic URL    publishes and consumes until SIGTERM, and prints each acknowledged sequence
//	application bulk URL MIB   stores so much data, and reads it back
//
// The exit status is 1 if an acknowledged message is missing or wrong.
package main

import (
	"bytes"
	"context"
	"fmt"
	"log"
	"os"
	"os/signal"
	"strconv"
	"sync"
	"syscall"
	"time"

	"github.com/nats-io/nats.go"
	"github.com/nats-io/nats.go/jetstream"
)

// The longest time for which an operation may fail.
const patience = 2 * time.Minute

func main() {
	connection := retry("connecting", func(context.Context) (*nats.Conn, error) {
		return nats.Connect(os.Args[2], nats.MaxReconnects(-1))
	})
	js, err := jetstream.New(connection)
	if err != nil {
		log.Fatal(err)
	}
	if os.Args[1] == "traffic" {
		traffic(js)
		return
	}
	mebibytes, err := strconv.Atoi(os.Args[3])
	if err != nil {
		log.Fatal(err)
	}
	bulk(js, mebibytes)
}

func retry[T any](what string, attempt func(context.Context) (T, error)) T {
	deadline := time.Now().Add(patience)
	for {
		ctx, cancel := context.WithTimeout(context.Background(), 5*time.Second)
		result, err := attempt(ctx)
		cancel()
		if err == nil {
			return result
		}
		if time.Now().After(deadline) {
			log.Fatalf("%s: %v", what, err)
		}
		time.Sleep(100 * time.Millisecond)
	}
}

func createStream(js jetstream.JetStream, name string) {
	retry("creating "+name, func(ctx context.Context) (jetstream.Stream, error) {
		return js.CreateStream(ctx, jetstream.StreamConfig{Name: name, Replicas: 3, Duplicates: 2 * patience})
	})
}

// Publishes until the stream acknowledges, and returns the sequence. The id keeps a retry from being stored twice.
func publish(js jetstream.JetStream, stream string, id int, payload []byte) uint64 {
	return retry("publishing", func(ctx context.Context) (*jetstream.PubAck, error) {
		return js.Publish(ctx, stream, payload, jetstream.WithMsgID(strconv.Itoa(id)))
	}).Sequence
}

// A durable consumer, and the sequences that it has delivered with the expected payload.
type worker struct {
	mutex     sync.Mutex
	delivered map[uint64]bool
}

func startWorker(js jetstream.JetStream, stream, name string, payloadOf func(sequence uint64) []byte) *worker {
	consumer := retry("creating "+name, func(ctx context.Context) (jetstream.Consumer, error) {
		return js.CreateConsumer(ctx, stream, jetstream.ConsumerConfig{Durable: name})
	})
	w := &worker{delivered: map[uint64]bool{}}
	_, err := consumer.Consume(func(message jetstream.Msg) {
		metadata, err := message.Metadata()
		if err != nil {
			log.Fatal(err)
		}
		sequence := metadata.Sequence.Stream
		if !bytes.Equal(message.Data(), payloadOf(sequence)) {
			log.Fatalf("%s has got the wrong payload at sequence %d: %.20q", name, sequence, message.Data())
		}
		w.mutex.Lock()
		w.delivered[sequence] = true
		w.mutex.Unlock()
		// A lost acknowledgement only causes a redelivery.
		_ = message.Ack()
	})
	if err != nil {
		log.Fatal(err)
	}
	return w
}

// Waits until the sequences from 1 to last have been delivered. Fails if none arrives for a long time.
func (w *worker) waitFor(last uint64) {
	for sequence := uint64(1); sequence <= last; sequence++ {
		retry("consuming", func(context.Context) (any, error) {
			w.mutex.Lock()
			defer w.mutex.Unlock()
			if !w.delivered[sequence] {
				return nil, fmt.Errorf("the acknowledged message %d was not delivered", sequence)
			}
			return nil, nil
		})
	}
}

// Publishes one message at a time, so the nth message must get the sequence n. Any other sequence is a loss or a duplicate.
func publishAs(js jetstream.JetStream, stream string, sequence uint64, payload []byte) {
	if stored := publish(js, stream, int(sequence), payload); stored != sequence {
		log.Fatalf("message %d of %s was acknowledged as sequence %d", sequence, stream, stored)
	}
}

func traffic(js jetstream.JetStream) {
	stopped, _ := signal.NotifyContext(context.Background(), syscall.SIGTERM)
	payloadOf := func(sequence uint64) []byte { return fmt.Appendf(nil, "order %d", sequence) }
	createStream(js, "ORDERS")
	worker := startWorker(js, "ORDERS", "worker", payloadOf)

	var last uint64
	var longest time.Duration
	for stopped.Err() == nil {
		last++
		began := time.Now()
		publishAs(js, "ORDERS", last, payloadOf(last))
		took := time.Since(began)
		longest = max(longest, took)
		if took > 3*time.Second {
			log.Printf("a publish took %v; the client is connected to %s",
				took.Round(100*time.Millisecond), js.Conn().ConnectedServerName())
		}
		fmt.Println(last)
		time.Sleep(100 * time.Millisecond)
	}

	worker.waitFor(last)
	startWorker(js, "ORDERS", "audit", payloadOf).waitFor(last)
	log.Printf("all %d acknowledged messages were delivered and are still stored; the longest publish took %v",
		last, longest.Round(time.Millisecond))
}

func bulk(js jetstream.JetStream, mebibytes int) {
	const messageBytes = 256 << 10
	payloadOf := func(sequence uint64) []byte { return bytes.Repeat(fmt.Appendf(nil, "%8d", sequence), messageBytes/8) }
	last := uint64(mebibytes << 20 / messageBytes)
	createStream(js, "BULK")
	for sequence := uint64(1); sequence <= last; sequence++ {
		publishAs(js, "BULK", sequence, payloadOf(sequence))
	}
	startWorker(js, "BULK", "reader", payloadOf).waitFor(last)
	log.Printf("all %d large messages were read back", last)
}
