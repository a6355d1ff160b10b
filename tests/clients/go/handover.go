package main

import (
	"context"
	"fmt"
	"os"
	"time"

	"github.com/nats-io/nats.go/jetstream"
)

var handoverScenarios = []scenario{
	{"Consume does not notice step-downs and a shutdown", withCluster(consumeThroughHandovers)},
	{"nak_backoff holds through a step-down", withCluster(nakBackoffThroughHandover)},
}

// withCluster gives the scenario the servers n0 to n2, and a connection to the first.
func withCluster(run func(*jsCheck, []*server)) func(*check) {
	return func(c *check) {
		store, err := os.MkdirTemp("", "client-checks")
		c.ok(err)
		defer os.RemoveAll(store)
		routes := []string{c.freeAddress(), c.freeAddress(), c.freeAddress()}
		var servers []*server
		for n, listen := range routes {
			s := c.configured(`server_name: n%d, jetstream { store_dir: "%s/%d" }
				cluster { name: C, listen: %q, routes: ["nats://%s", "nats://%s", "nats://%s"] }`,
				n, store, n, listen, routes[0], routes[1], routes[2])
			defer s.kill()
			servers = append(servers, s)
		}
		withJetStream(func(c *jsCheck) { run(c, servers) })(&check{servers[0]})
	}
}

// A lost pull, delivery or acknowledgement stops this worker for 30 s, which is longer than a step
// may take.
func consumeThroughHandovers(c *jsCheck, servers []*server) {
	// A request to the API may get no reply during an election.
	retry := func(what string, attempt func(context.Context) bool) {
		c.holds(what, func() bool {
			ctx, cancel := context.WithTimeout(c.ctx, time.Second)
			defer cancel()
			return attempt(ctx)
		})
	}
	var stream jetstream.Stream
	retry("a stream with three replicas", func(ctx context.Context) bool {
		var err error
		stream, err = c.js.CreateStream(ctx, jetstream.StreamConfig{Name: "S", Replicas: 3})
		return err == nil
	})
	consumer := c.consumer(stream, jetstream.ConsumerConfig{Durable: "c", MaxAckPending: 1})
	moveTo := func(server, call string) {
		request := fmt.Appendf(nil, `{"placement":{"preferred":%q}}`, server)
		_, err := c.nc.Request("$JS.API."+call, request, stepTime)
		c.ok(err)
	}
	moveTo("n0", "STREAM.LEADER.STEPDOWN.S")
	retry("the stream's leader", func(ctx context.Context) bool {
		info, err := stream.Info(ctx)
		return err == nil && info.Cluster.Leader == "n0"
	})

	events := make(chan string)
	consuming, err := consumer.Consume(func(m jetstream.Msg) {
		events <- string(m.Data())
		m.Ack()
	}, jetstream.ConsumeErrHandler(func(_ jetstream.ConsumeContext, err error) {
		fmt.Println("# Consume:", err)
	}))
	c.ok(err)
	defer consuming.Stop()

	workThrough := func(change func()) {
		for _, text := range numbers(1, 10) {
			c.put("S", text)
		}
		for at, text := range numbers(1, 10) {
			got := wait(c.check, "message "+text, events)
			c.that(got == text, "message %s instead of %s", got, text)
			if at == 2 {
				change()
			}
		}
	}
	for _, server := range []string{"n1", "n2", "n0", "n1"} {
		workThrough(func() { moveTo(server, "CONSUMER.LEADER.STEPDOWN.S.c") })
	}
	workThrough(func() { c.ok(servers[1].stop()) })
}

func nakBackoffThroughHandover(c *jsCheck, _ []*server) {
	var stream jetstream.Stream
	c.holds("a stream with three replicas", func() bool {
		ctx, cancel := context.WithTimeout(c.ctx, time.Second)
		defer cancel()
		var err error
		stream, err = c.js.CreateStream(ctx, jetstream.StreamConfig{Name: "S", Replicas: 3})
		return err == nil
	})
	consumer := c.consumer(stream, jetstream.ConsumerConfig{
		Durable: "c", AckWait: time.Hour, Metadata: map[string]string{"nak_backoff": "500ms,2s"}})
	c.put("S", "job")
	message := c.fetch(consumer, 1)[0]
	for round, least := range []time.Duration{500 * time.Millisecond, 2 * time.Second} {
		began := time.Now()
		c.ok(message.Nak())
		if round > 0 {
			_, err := c.nc.Request("$JS.API.CONSUMER.LEADER.STEPDOWN.S.c", nil, stepTime)
			c.ok(err)
		}
		message = c.fetch(consumer, 1)[0]
		c.that(time.Since(began) >= least, "after %v instead of %v", time.Since(began), least)
	}
}
