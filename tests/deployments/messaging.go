package deployments

import (
	"errors"
	"fmt"
	"strings"
	"time"

	"github.com/nats-io/nats.go"
	"rig"
)

// requestTime replaces the timeouts of the client libraries, which a debug build on a busy machine can exceed.
const requestTime = 20 * time.Second

func urls(nodes ...*rig.Node) string {
	var addresses []string
	for _, n := range nodes {
		addresses = append(addresses, n.ClientAddress)
	}
	return strings.Join(addresses, ",")
}

// user logs in with the password that the configuration files give each user.
func user(name string) nats.Option { return nats.UserInfo(name, name+"-secret") }

func dial(urls string, options ...nats.Option) (*nats.Conn, error) {
	return nats.Connect(urls, append([]nats.Option{
		nats.Timeout(requestTime), nats.MaxReconnects(-1), nats.ReconnectWait(100 * time.Millisecond),
		// The default handler prints the errors that the checks provoke. The checks read LastError instead.
		nats.ErrorHandler(func(*nats.Conn, *nats.Subscription, error) {}),
	}, options...)...)
}

// connect returns a connection that must survive all restarts.
func (d *deployment) connect(urls string, options ...nats.Option) *nats.Conn {
	client := must(dial(urls, options...))
	d.clients = append(d.clients, client)
	d.Cleanup(client.Close)
	return client
}

// service checks that a queue subscriber answers every request, once its subscription has reached the caller's server.
func (d *deployment) service(provider, caller *nats.Conn, subject string) {
	must(provider.QueueSubscribe(subject, "providers", func(request *nats.Msg) {
		// The caller notices a response that could not be sent.
		_ = request.Respond(request.Data)
	}))
	waitForResponder(caller, subject)
	d.check(func() {
		waitForResponder(caller, subject)
		for number := range 10 {
			text := fmt.Sprint(d.round, "/", number)
			reply := must(caller.Request(subject, []byte(text), requestTime))
			require(string(reply.Data) == text, "%s answers %q to %q", subject, reply.Data, text)
		}
	})
}

func waitForResponder(caller *nats.Conn, subject string) {
	eventually(func() error {
		_, err := caller.Request(subject, nil, time.Second)
		return errorUnless(err == nil, "%s: %v", subject, err)
	})
}

// isolated checks that a subject has no responder for the caller, although the provider subscribes to it.
func (d *deployment) isolated(provider, caller *nats.Conn, subject string) {
	subscription := must(provider.SubscribeSync(subject))
	d.check(func() {
		_, err := caller.Request(subject, nil, 200*time.Millisecond)
		require(errors.Is(err, nats.ErrNoResponders) || errors.Is(err, nats.ErrTimeout), "%s: %v", subject, err)
		ok(provider.Flush())
		count, _, err := subscription.Pending()
		require(err == nil && count == 0, "%d messages have passed on %s: %v", count, subject, err)
	})
}

// denied checks that a client may neither publish nor subscribe below a prefix.
func (d *deployment) denied(client *nats.Conn, prefix string) {
	d.check(func() {
		subject := fmt.Sprint(prefix, ".", d.round)
		expectViolation := func(operation string) {
			ok(client.Flush())
			last := fmt.Sprint(client.LastError())
			require(strings.Contains(last, fmt.Sprintf("Violation for %s to %q", operation, subject)), "%s to %s: %s", operation, subject, last)
		}
		ok(client.Publish(subject, nil))
		expectViolation("Publish")
		subscription := must(client.SubscribeSync(subject))
		expectViolation("Subscription")
		ok(subscription.Unsubscribe())
	})
}

// refused checks that each server refuses a login.
func (d *deployment) refused(nodes []*rig.Node, options ...nats.Option) {
	d.check(func() {
		for _, n := range nodes {
			ok(refuses(n, options...))
		}
	})
}

func refuses(n *rig.Node, options ...nats.Option) error {
	client, err := dial(urls(n), options...)
	client.Close()
	return errorUnless(errors.Is(err, nats.ErrAuthorization), "%s should refuse a login: %v", n.Name, err)
}

func receive[T any](channel <-chan T, what string) T {
	select {
	case value := <-channel:
		return value
	case <-time.After(rig.StepTime):
		panic("timed out waiting for " + what)
	}
}
