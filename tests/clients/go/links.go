package main

import (
	"fmt"
	"net"
	"os"
	"slices"
	"time"

	"github.com/nats-io/nats.go"
)

var linkScenarios = []scenario{
	{"discovery and reconnecting to another server", discovery},
	{"a lame duck sends its clients to the others", lameDuckInCluster},
	{"requests over gateways and leafnodes", requestsOverLinks},
}

// freeAddress finds an address that nobody listens on.
func (c *check) freeAddress() string {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	c.ok(err)
	defer listener.Close()
	return listener.Addr().String()
}

// configured starts a server with this configuration.
func (c *check) configured(format string, args ...any) *server {
	file, err := os.CreateTemp("", "links-*.conf")
	c.ok(err)
	defer os.Remove(file.Name())
	defer file.Close()
	_, err = fmt.Fprintf(file, format, args...)
	c.ok(err)
	s, err := startServer("-c", file.Name())
	c.ok(err)
	return s
}

// member starts a server of the cluster whose first server takes routes at seed.
func (c *check) member(listen, seed string) *server {
	return c.configured(`lame_duck_grace_period: "1s"
		cluster { name: C, listen: %q, routes: ["nats://%s"] }`, listen, seed)
}

// soon ends the scenario when the condition does not come to hold.
func (c *check) soon(what string, holds func() bool) {
	for until := time.Now().Add(stepTime); !holds(); time.Sleep(10 * time.Millisecond) {
		c.that(time.Now().Before(until), "never happened: %s", what)
	}
}

// serve answers requests on a subject with what they carry.
func (c *check) serve(nc *nats.Conn, subject string) {
	_, err := nc.QueueSubscribe(subject, "workers", func(m *nats.Msg) { m.Respond(m.Data) })
	c.ok(err)
	c.flush(nc)
}

// answered waits until a service is reached. From then on no request may fail.
func (c *check) answered(nc *nats.Conn, subject string) {
	c.soon("an answer on "+subject, func() bool {
		_, err := nc.Request(subject, nil, time.Second)
		return err == nil
	})
	for _, text := range numbers(1, 50) {
		answer, err := nc.Request(subject, []byte(text), stepTime)
		c.ok(err)
		c.that(string(answer.Data) == text, "%q is the answer to %q", answer.Data, text)
	}
}

func discovery(c *check) {
	seed := c.freeAddress()
	first := c.member(seed, seed)
	defer first.kill()
	service := c.connectTo(first, nats.ReconnectWait(20*time.Millisecond))
	defer service.Close()
	c.serve(service, "echo")
	second := c.member("127.0.0.1:-1", seed)
	defer second.kill()
	c.soon("the discovery", func() bool { return slices.Contains(service.DiscoveredServers(), second.url()) })
	client := c.connectTo(second)
	defer client.Close()
	c.answered(client, "echo")
	first.kill()
	c.soon("the reconnect", func() bool { return service.ConnectedUrl() == second.url() })
	c.answered(client, "echo")
}

func lameDuckInCluster(c *check) {
	seed := c.freeAddress()
	first := c.member(seed, seed)
	defer first.kill()
	second := c.member("127.0.0.1:-1", seed)
	defer second.kill()
	warned := make(chan bool, 8)
	leaving := c.connectTo(first, nats.ReconnectWait(20*time.Millisecond),
		nats.LameDuckModeHandler(func(*nats.Conn) { warned <- true }))
	defer leaving.Close()
	staying := c.connectTo(second)
	defer staying.Close()
	c.soon("the discovery", func() bool { return len(leaving.Servers()) == 2 && len(staying.Servers()) == 2 })
	c.ok(first.lameDuck())
	wait(c, "the warning", warned)
	c.soon("the lame duck is forgotten", func() bool { return len(staying.Servers()) == 1 })
	c.soon("the reconnect", func() bool { return leaving.ConnectedUrl() == second.url() })
}

func requestsOverLinks(c *check) {
	const system = "accounts { SYS {} }, system_account: SYS\n"
	gateway, hub := c.freeAddress(), c.freeAddress()
	east := c.configured(system+`gateway { name: EAST, listen: %q }, leafnodes { listen: %q }`, gateway, hub)
	defer east.kill()
	west := c.configured(system+`gateway { name: WEST, listen: "127.0.0.1:-1",
		gateways: [{ name: EAST, url: "nats://%s" }] }`, gateway)
	defer west.kill()
	edge := c.configured(`leafnodes { remotes: [{ url: "nats://%s" }] }`, hub)
	defer edge.kill()
	var clients []*nats.Conn
	for at, s := range []*server{east, west, edge} {
		nc := c.connectTo(s, nats.UseOldRequestStyle())
		defer nc.Close()
		c.serve(nc, fmt.Sprint("echo.", at))
		clients = append(clients, nc)
	}
	for _, nc := range clients {
		for at := range clients {
			c.answered(nc, fmt.Sprint("echo.", at))
		}
		c.hasNoResponders(nc, "nobody")
	}
}
