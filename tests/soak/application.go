package main

import (
	"bufio"
	"bytes"
	"context"
	"errors"
	"fmt"
	"log"
	"os"
	"strconv"
	"strings"
	"time"

	"github.com/nats-io/nats.go"
	"github.com/nats-io/nats.go/jetstream"
	"github.com/nats-io/nats.go/micro"
	"rig"
)

// application is the workloads on nats.go, in a process of their own. clients.go says what they print.
type application struct {
	interval time.Duration
	conn     *nats.Conn
	js       jetstream.JetStream
	kv       jetstream.KeyValue
	objects  jetstream.ObjectStore
}

// Without a deadline, the library applies its default one.
var background = context.Background()

func say(words ...any) { fmt.Println(words...) }

func sayError(workload string, err error) {
	if errors.Is(err, jetstream.ErrNoHeartbeat) || errors.Is(err, nats.ErrConsumerNotActive) {
		say(workload, "heartbeat")
	} else {
		say(workload, "error", strconv.Quote(err.Error()))
	}
}

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}

// insist repeats a step of the set-up until it succeeds.
func insist[T any](attempt func() (T, error)) (value T) {
	err := rig.Eventually(rig.StepTime, func() (err error) { value, err = attempt(); return })
	return must(value, err)
}

func connect(urls string) *nats.Conn {
	onError := nats.ErrorHandler(func(_ *nats.Conn, _ *nats.Subscription, err error) { log.Print(err) })
	return insist(func() (*nats.Conn, error) { return nats.Connect(urls, nats.MaxReconnects(-1), onError) })
}

func runApplication() {
	a := &application{conn: connect(os.Getenv("SOAK_HOME"))}
	a.interval = must(time.ParseDuration(os.Getenv("SOAK_INTERVAL_MS") + "ms"))
	a.js = must(jetstream.New(a.conn))
	a.kv = insist(func() (jetstream.KeyValue, error) { return a.js.KeyValue(background, bucket) })
	a.objects = insist(func() (jetstream.ObjectStore, error) { return a.js.ObjectStore(background, bucket) })

	for url := range strings.SplitSeq(os.Getenv("SOAK_SERVERS"), ",") {
		echo := micro.HandlerFunc(func(r micro.Request) { r.Respond(r.Data()) })
		endpoint := &micro.EndpointConfig{Subject: "soak.echo.go", Handler: echo}
		must(micro.AddService(connect(url), micro.Config{Name: "go", Version: "1.0.0", Endpoint: endpoint}))
	}
	insist(func() (func(), error) { return a.work("worker", eventStream) })
	insist(func() (func(), error) { return a.work("idle-worker", jobStream) })
	if url := os.Getenv("SOAK_LEAF"); url != "" {
		leaf := must(jetstream.New(connect(url)))
		insist(func() (func(), error) { return readInOrder("mirror", leaf, mirrorStream) })
	}
	open := map[string]func() (func(), error){
		"ordered": func() (func(), error) { return readInOrder("ordered", a.js, eventStream) },
		"watcher": a.watch,
	}
	stop := map[string]func(){"ordered": insist(open["ordered"]), "watcher": insist(open["watcher"])}

	go a.repeat("publisher", a.publish)
	go a.repeat("put", func(int) (uint64, error) { return a.kv.Put(background, "go", []byte("value")) })
	go a.repeat("lock", a.lock)
	go a.repeat("objects", a.putAndGetObject)
	go a.repeat("service", a.request)
	for input := bufio.NewScanner(os.Stdin); input.Scan(); {
		stop[input.Text()]()
		stop[input.Text()] = insist(open[input.Text()])
	}
}

// repeat calls the operation with rising numbers, and again with the same one after an error.
func (a *application) repeat(workload string, operation func(int) (uint64, error)) {
	for number := must(strconv.Atoi(os.Getenv("SOAK_FIRST"))); ; {
		if result, err := operation(number); err != nil {
			sayError(workload, err)
			time.Sleep(a.interval)
		} else {
			say(workload, "ok", result)
			number++
			time.Sleep(a.interval * rests(workload))
		}
	}
}

func (a *application) publish(number int) (uint64, error) {
	id := jetstream.WithMsgID(fmt.Sprint("go", number))
	_, err := a.js.Publish(background, "soak.events.go", fmt.Appendf(nil, "%-1000d", number), id)
	return uint64(number), err
}

func consume(workload string, consumer jetstream.Consumer, handle jetstream.MessageHandler) (stop func(), err error) {
	onError := jetstream.ConsumeErrHandler(func(_ jetstream.ConsumeContext, err error) { sayError(workload, err) })
	consuming, err := consumer.Consume(handle, onError)
	if err != nil {
		return nil, err
	}
	return consuming.Stop, nil
}

func (a *application) work(workload, stream string) (stop func(), err error) {
	consumer, err := a.js.Consumer(background, stream, "go")
	if err != nil {
		return nil, err
	}
	return consume(workload, consumer, func(m jetstream.Msg) {
		say(workload, "ok", string(bytes.TrimSpace(m.Data())), must(m.Metadata()).NumDelivered)
		if err := m.Ack(); err != nil {
			sayError(workload, err)
		}
	})
}

func readInOrder(workload string, js jetstream.JetStream, stream string) (stop func(), err error) {
	config := jetstream.OrderedConsumerConfig{FilterSubjects: []string{"soak.events.go"}, DeliverPolicy: jetstream.DeliverLastPolicy}
	consumer, err := js.OrderedConsumer(background, stream, config)
	if err != nil {
		return nil, err
	}
	reader := time.Now().UnixMilli()
	return consume(workload, consumer, func(m jetstream.Msg) { say(workload, "ok", string(bytes.TrimSpace(m.Data())), reader) })
}

func (a *application) watch() (stop func(), err error) {
	watcher, err := a.kv.Watch(background, "go")
	if err != nil {
		return nil, err
	}
	reader := time.Now().UnixMilli()
	go func() {
		for entry := range watcher.Updates() {
			// nil marks the end of the initial values.
			if entry != nil {
				say("watcher", "ok", entry.Revision(), reader)
			}
		}
	}()
	return func() { watcher.Stop() }, nil
}

func isConflict(err error) bool {
	var refusal *jetstream.APIError
	return errors.As(err, &refusal) && refusal.ErrorCode == jetstream.JSErrCodeStreamWrongLastSequence
}

// lock takes and releases the lock for which all languages compete. To be told that it is taken is a success too.
func (a *application) lock(int) (uint64, error) {
	revision, err := a.kv.Create(background, "lock", []byte("go"))
	if err == nil {
		if err = a.kv.Delete(background, "lock", jetstream.LastRevision(revision)); isConflict(err) {
			say("lock", "wrong", "the lock changed while it was held")
		}
		return 0, err
	}
	if !isConflict(err) && !errors.Is(err, jetstream.ErrKeyExists) {
		return 0, err
	}

	// A call that timed out may have left the lock with us.
	entry, err := a.kv.Get(background, "lock")
	if err == nil && string(entry.Value()) == "go" {
		err = a.kv.Delete(background, "lock", jetstream.LastRevision(entry.Revision()))
	}
	if isConflict(err) || errors.Is(err, jetstream.ErrKeyNotFound) {
		return 0, nil
	}
	return 0, err
}

// putAndGetObject replaces one object, and reads another that never changes, so that any replica may answer.
func (a *application) putAndGetObject(int) (uint64, error) {
	ctx, cancel := context.WithTimeout(background, 5*time.Second)
	defer cancel()
	if _, err := a.objects.PutBytes(ctx, "go", objectContent); err != nil {
		return 0, err
	}
	content, err := a.objects.GetBytes(ctx, "constant")
	if errors.Is(err, jetstream.ErrDigestMismatch) || err == nil && !bytes.Equal(content, objectContent) {
		say("objects", "wrong", "other content")
	}
	return 0, err
}

func (a *application) request(number int) (uint64, error) {
	reply, err := a.conn.Request("soak.echo.go", []byte(strconv.Itoa(number)), time.Second)
	if err == nil && string(reply.Data) != strconv.Itoa(number) {
		say("service", "wrong", "the reply to another request")
	}
	return 0, err
}
