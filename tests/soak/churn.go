package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"os"
	"os/signal"
	"path/filepath"
	"slices"
	"syscall"
	"time"

	mqtt "github.com/eclipse/paho.mqtt.golang"
	"github.com/nats-io/nats.go"
	"github.com/nats-io/nats.go/jetstream"
	"rig"
)

const (
	churnBucket  = "CHURN"
	churnQueue   = "CHURN_QUEUE"
	churnService = "churn.echo"
	// Everything that a cycle leaves behind expires within seconds, so a minute is enough for warming up.
	churnWarmUp = time.Minute
	// So many cycles of each kind visit every server in every variant.
	variantCount = 12
)

const churnSettings = `mqtt { listen: %q }
max_closed_clients: 100
`

// churn creates and discards things whose names never repeat, on servers without faults. No request is repeated, so a
// missing reply is a finding. The servers must forget each thing, whether a client removes it or abandons it.
type churn struct {
	nodes    []*rig.Node
	brokers  []string
	replicas int
	// These connections last for the whole run. There is one for each server.
	operators []jetstream.JetStream
	buckets   []jetstream.KeyValue
}

// A cycle's number chooses its names, its server and its variant.
type cycle struct {
	name string
	run  func(c *churn, ctx context.Context, number int) error
}

var cycles = []cycle{
	{"connections", (*churn).connection},
	{"watchers", (*churn).watcher},
	{"streams", (*churn).stream},
	{"keys", (*churn).key},
	{"MQTT sessions", (*churn).session},
}

// runChurn is the run for --churn.
func (s *soak) runChurn() error {
	s.save()
	c, err := s.startChurn()
	if err != nil {
		return err
	}
	// The first cycles create what stays, such as the streams for MQTT.
	err = inParallel(cycles, func(kind cycle) error {
		for number := range variantCount {
			if err := retry("the first "+kind.name, func(context.Context) error { return c.runCycle(kind, number) }); err != nil {
				return err
			}
		}
		return nil
	})
	if err != nil {
		return err
	}
	before, err := c.takeInventory()
	if err != nil {
		return err
	}

	interrupted, release := signal.NotifyContext(background, syscall.SIGINT, syscall.SIGTERM)
	defer release()
	running, finish := context.WithTimeout(interrupted, *duration)
	defer finish()
	go s.resources.follow(running, c.nodes, must(os.Create(filepath.Join(*directory, "samples.csv"))))
	fmt.Println("the churn runs")
	s.note("the churn", inParallel(cycles, func(kind cycle) error { return c.repeat(running, kind) }))

	s.note("after the churn", rig.Eventually(*patience, func() error { return c.checkInventory(before) }))
	return inParallel(c.nodes, func(n *rig.Node) error { return n.WaitUntilHealthy(rig.Readiness) })
}

func (s *soak) startChurn() (*churn, error) {
	c := &churn{replicas: *churnServers, brokers: make([]string, *churnServers)}
	for at := range c.brokers {
		n, err := s.addServer(fmt.Sprint("n", at), "hub")
		if err := errors.Join(err, s.cluster.Reserve(&c.brokers[at])); err != nil {
			return nil, err
		}
		n.Settings = fmt.Sprintf(churnSettings, c.brokers[at])
	}
	c.nodes = s.cluster.Nodes
	if len(c.nodes) > 1 {
		if err := s.cluster.Mesh(); err != nil {
			return nil, err
		}
	}
	if err := s.cluster.Start(); err != nil {
		return nil, err
	}

	for _, n := range c.nodes {
		js := must(jetstream.New(connect(urlsOf(n))))
		err := retry("creating the bucket", func(ctx context.Context) error {
			config := jetstream.KeyValueConfig{Bucket: churnBucket, Replicas: c.replicas, LimitMarkerTTL: time.Second}
			bucket, err := js.CreateKeyValue(ctx, config)
			if err == nil {
				c.buckets = append(c.buckets, bucket)
			}
			return err
		})
		if err != nil {
			return nil, err
		}
		c.operators = append(c.operators, js)
	}
	js := c.operators[0]
	must(js.Conn().Subscribe(churnService, func(request *nats.Msg) { _ = request.Respond(request.Data) }))
	return c, retry("creating the queue", func(ctx context.Context) error {
		queue, err := js.CreateStream(ctx, jetstream.StreamConfig{Name: churnQueue, Replicas: c.replicas})
		if err != nil {
			return err
		}
		return errorOf(queue.CreateConsumer(ctx, jetstream.ConsumerConfig{Durable: "idle"}))
	})
}

// repeat runs cycles until the run ends or ten cycles have failed.
func (c *churn) repeat(running context.Context, kind cycle) error {
	var failures []error
	count := 0
	for ; running.Err() == nil && len(failures) < 10; count++ {
		number := variantCount + count
		if err := c.runCycle(kind, number); err != nil {
			failures = append(failures, fmt.Errorf("%s %d at %s: %w", kind.name, number, time.Now().Format(time.TimeOnly), err))
		}
		time.Sleep(*interval)
	}
	fmt.Println(count, kind.name)
	return errors.Join(failures...)
}

func (c *churn) runCycle(kind cycle, number int) error {
	ctx, cancel := context.WithTimeout(background, *patience)
	defer cancel()
	return kind.run(c, ctx, number)
}

func (c *churn) serverOf(number int) int { return number % len(c.nodes) }

func (c *churn) dial(number int) (*nats.Conn, error) {
	return nats.Connect(urlsOf(c.nodes[c.serverOf(number)]), nats.NoReconnect(), nats.Timeout(*patience))
}

// step names the step that has failed.
func step(name string, err error) error {
	if err != nil {
		return fmt.Errorf("%s: %w", name, err)
	}
	return nil
}

// connection closes a connection that has subscriptions and a waiting pull request.
func (c *churn) connection(ctx context.Context, number int) error {
	conn, err := c.dial(number)
	if err != nil {
		return err
	}
	defer conn.Close()
	name := fmt.Sprint("connection", number)
	err = errors.Join(
		errorOf(conn.SubscribeSync(name+".*.>")),
		errorOf(conn.QueueSubscribeSync(name+".pull", name)),
		conn.PublishRequest("$JS.API.CONSUMER.MSG.NEXT."+churnQueue+".idle", name+".pull", []byte(`{"batch":1}`)),
	)
	if err != nil {
		return err
	}
	return step("the request", errorOf(conn.RequestWithContext(ctx, churnService, []byte(name))))
}

// watcher watches a key until its update arrives. Every second watcher leaves its consumer to the server.
func (c *churn) watcher(ctx context.Context, number int) error {
	conn, err := c.dial(number)
	if err != nil {
		return err
	}
	defer conn.Close()
	bucket, err := must(jetstream.New(conn)).KeyValue(ctx, churnBucket)
	if err != nil {
		return step("opening the bucket", err)
	}
	key := fmt.Sprint("watched.", number)
	// The end of this context would delete the consumer.
	watching, stop := context.WithTimeout(background, *patience)
	defer func() {
		conn.Close()
		stop()
	}()
	watcher, err := bucket.Watch(watching, key)
	if err != nil {
		return step("watching", err)
	}
	if _, err := bucket.Create(ctx, key, nil, jetstream.KeyTTL(time.Second)); err != nil {
		return step("creating the key", err)
	}
	for entry := range watcher.Updates() {
		if entry == nil {
			continue
		}
		if number%2 == 0 {
			return nil
		}
		return step("stopping", watcher.Stop())
	}
	return errors.New("the update does not arrive")
}

// stream deletes a stream that has a consumer and a pending message.
func (c *churn) stream(ctx context.Context, number int) error {
	js := c.operators[c.serverOf(number)]
	name := fmt.Sprint("STREAM", number)
	config := jetstream.StreamConfig{Name: name, Subjects: []string{name + ".*"}, Replicas: c.replicas, AllowDirect: true}
	switch number % 4 {
	case 1:
		config.Storage = jetstream.MemoryStorage
	case 2:
		config.Replicas = 1
	case 3:
		config.Retention = jetstream.WorkQueuePolicy
	}
	stream, err := js.CreateStream(ctx, config)
	if err != nil {
		return step("creating", err)
	}
	return errors.Join(useStream(ctx, js, stream, name), step("deleting", js.DeleteStream(ctx, name)))
}

func useStream(ctx context.Context, js jetstream.JetStream, stream jetstream.Stream, name string) error {
	for _, id := range []string{"acknowledged", "pending"} {
		if _, err := js.Publish(ctx, name+"."+id, nil, jetstream.WithMsgID(id)); err != nil {
			return step("publishing", err)
		}
	}
	consumer, err := stream.CreateConsumer(ctx, jetstream.ConsumerConfig{Durable: name})
	if err != nil {
		return step("creating the consumer", err)
	}
	first, err := consumer.Next(jetstream.FetchContext(ctx))
	if err != nil {
		return step("fetching", err)
	}
	return errors.Join(step("acknowledging", first.DoubleAck(ctx)), step("fetching again", errorOf(consumer.Next(jetstream.FetchContext(ctx)))))
}

// key lets a key expire, or updates the key and purges it with a marker that expires.
func (c *churn) key(ctx context.Context, number int) error {
	bucket, key := c.buckets[c.serverOf(number)], fmt.Sprint("key.", number, ".value")
	if number%2 == 0 {
		return step("creating", errorOf(bucket.Create(ctx, key, objectContent[:1000], jetstream.KeyTTL(time.Second))))
	}
	revision, err := bucket.Put(ctx, key, objectContent)
	if err != nil {
		return step("putting", err)
	}
	if _, err := bucket.Update(ctx, key, objectContent, revision); err != nil {
		return step("updating", err)
	}
	// A follower may reply before it has the key.
	if _, err := bucket.Get(ctx, key); err != nil && !errors.Is(err, jetstream.ErrKeyNotFound) {
		return step("getting", err)
	}
	return step("purging", bucket.Purge(ctx, key, jetstream.PurgeTTL(time.Second)))
}

// session receives a retained message of its own. Every second session is persistent, until a clean session on the next
// server replaces it.
func (c *churn) session(ctx context.Context, number int) error {
	isClean := number%2 == 0
	name := fmt.Sprint("device", number)
	received := make(chan struct{}, 1)
	device, err := c.connectDevice(ctx, name, number, isClean)
	if err != nil {
		return err
	}
	qos := byte(1 + number/2%2)
	err = step("subscribing", complete(ctx, device.Subscribe(name+"/#", qos, func(mqtt.Client, mqtt.Message) {
		select {
		case received <- struct{}{}:
		default:
		}
	})))
	if err == nil {
		err = step("publishing", complete(ctx, device.Publish(name+"/state", qos, true, "on")))
	}
	if err == nil {
		select {
		case <-received:
			err = step("clearing the retained message", complete(ctx, device.Publish(name+"/state", 1, true, "")))
		case <-ctx.Done():
			err = errors.New("the message does not arrive")
		}
	}
	device.Disconnect(1000)
	if err != nil || isClean {
		return err
	}

	if device, err = c.connectDevice(ctx, name, number+1, true); err != nil {
		return step("replacing", err)
	}
	device.Disconnect(1000)
	return nil
}

func (c *churn) connectDevice(ctx context.Context, name string, number int, isClean bool) (mqtt.Client, error) {
	device := mqtt.NewClient(mqtt.NewClientOptions().
		AddBroker("tcp://" + c.brokers[c.serverOf(number)]).SetProtocolVersion(4).SetAutoReconnect(false).SetConnectTimeout(*patience).
		SetClientID(name).SetCleanSession(isClean))
	return device, step("connecting", complete(ctx, device.Connect()))
}

func complete(ctx context.Context, token mqtt.Token) error {
	select {
	case <-token.Done():
		return token.Error()
	case <-ctx.Done():
		return ctx.Err()
	}
}

// inventory has the counts that the servers report, by server and name.
type inventory map[string]int

func (c *churn) takeInventory() (inventory, error) {
	counts := inventory{}
	for _, n := range c.nodes {
		var status struct{ Connections, Subscriptions, Streams, Consumers, Messages int }
		for _, path := range []string{"/varz", "/jsz"} {
			page, err := n.Monitor(path)
			if err == nil {
				err = json.Unmarshal(page, &status)
			}
			if err != nil {
				return nil, err
			}
		}
		counts[n.Name+" connections"] = status.Connections
		counts[n.Name+" subscriptions"] = status.Subscriptions
		counts[n.Name+" streams"] = status.Streams
		counts[n.Name+" consumers"] = status.Consumers
		counts[n.Name+" messages"] = status.Messages
	}
	return counts, nil
}

// checkInventory fails if a server has more of anything than after the first cycles.
func (c *churn) checkInventory(before inventory) error {
	after, err := c.takeInventory()
	for _, name := range slices.Sorted(maps.Keys(after)) {
		if after[name] > before[name] {
			err = errors.Join(err, fmt.Errorf("%s: %d, and %d before", name, after[name], before[name]))
		}
	}
	return err
}
