package main

import (
	"bytes"
	"context"
	"io"
	"maps"
	"net"
	"net/http"
	"sync"
	"time"
)

// fault says what the proxy does with one request.
type fault int

const (
	forward fault = iota
	// The reply is 503 SlowDown.
	busy
	// The request does not reach the bucket, and gets no reply.
	hang
	// The request reaches the bucket, but gets no reply.
	hangAfter
	// The connection ends in the middle of the body: that of a PUT, or else that of the reply.
	cut
	// One bit of the same body is inverted.
	garble
)

// rule chooses the fault of each request. The proxy calls it for one request at a time.
type rule func(*http.Request) fault

func always(f fault) rule {
	return func(*http.Request) fault { return f }
}

// proxy stands between one server and the bucket. It delays, records and fails requests.
type proxy struct {
	traffic
	address, target string
	delay           time.Duration
	transport       *http.Transport

	// The lock guards the fields below.
	lock sync.Mutex
	rule rule
	// A change of the rule closes this channel, which ends the requests that hang.
	ruleChanged chan struct{}
	// The server is nil while connections are refused.
	server *http.Server
}

// newProxy listens on an address that the caller has reserved, so that the port stays free while connections are refused.
func newProxy(address, target string, delay time.Duration) (*proxy, error) {
	transport := &http.Transport{DisableCompression: true, MaxIdleConnsPerHost: 64}
	p := &proxy{address: address, target: target, delay: delay, transport: transport, ruleChanged: make(chan struct{})}
	return p, p.set(always(forward))
}

// set applies a rule to new requests, and accepts connections again if they were refused.
func (p *proxy) set(r rule) error {
	p.lock.Lock()
	defer p.lock.Unlock()
	p.rule = r
	close(p.ruleChanged)
	p.ruleChanged = make(chan struct{})
	if p.server != nil {
		return nil
	}

	listener, err := net.Listen("tcp", p.address)
	if err != nil {
		return err
	}
	server := &http.Server{Handler: p}
	// Close does not know the listener until Serve has begun.
	serving := make(chan struct{})
	server.BaseContext = notifyServing(serving)
	go server.Serve(listener)
	<-serving
	p.server = server
	return nil
}

func notifyServing(serving chan<- struct{}) func(net.Listener) context.Context {
	return func(net.Listener) context.Context {
		close(serving)
		return context.Background()
	}
}

// refuse closes all connections, and refuses new ones until the next call of set.
func (p *proxy) refuse() error {
	p.lock.Lock()
	defer p.lock.Unlock()
	server := p.server
	p.server = nil
	if server == nil {
		return nil
	}
	return server.Close()
}

func (p *proxy) ServeHTTP(writer http.ResponseWriter, request *http.Request) {
	p.record(request)
	p.lock.Lock()
	chosen, ruleChanged := p.rule(request), p.ruleChanged
	p.lock.Unlock()
	time.Sleep(p.delay)

	switch {
	case chosen == busy:
		io.Copy(io.Discard, request.Body)
		writer.WriteHeader(http.StatusServiceUnavailable)
		io.WriteString(writer, "<Error><Code>SlowDown</Code><Message>The proxy is busy.</Message></Error>")
	case chosen == hang || chosen == hangAfter:
		if chosen == hangAfter {
			p.send(request).Body.Close()
		} else {
			io.Copy(io.Discard, request.Body)
		}
		select {
		case <-ruleChanged:
		case <-request.Context().Done():
		}
		dropConnection()
	case request.Method == http.MethodPut:
		request.Body = io.NopCloser(damaged(request.Body, chosen))
		relay(writer, p.send(request), forward)
	default:
		relay(writer, p.send(request), chosen)
	}
}

// send forwards a request. The Host header stays, because the signature covers it.
func (p *proxy) send(request *http.Request) *http.Response {
	outgoing := request.Clone(request.Context())
	outgoing.RequestURI = ""
	outgoing.URL.Scheme = "http"
	outgoing.URL.Host = p.target
	if request.ContentLength == 0 {
		outgoing.Body = nil
	}
	response, err := p.transport.RoundTrip(outgoing)
	if err != nil {
		dropConnection()
	}
	if response.StatusCode < 300 {
		p.recordSuccess(request)
	}
	return response
}

func relay(writer http.ResponseWriter, response *http.Response, chosen fault) {
	defer response.Body.Close()
	maps.Copy(writer.Header(), response.Header)
	writer.WriteHeader(response.StatusCode)
	if _, err := io.Copy(writer, damaged(response.Body, chosen)); err != nil || chosen == cut {
		http.NewResponseController(writer).Flush()
		dropConnection()
	}
}

// damaged applies `cut` or `garble` to a body.
func damaged(body io.Reader, chosen fault) io.Reader {
	if chosen == forward {
		return body
	}
	content, err := io.ReadAll(body)
	if err != nil {
		dropConnection()
	}
	if chosen == cut {
		return bytes.NewReader(content[:len(content)/2])
	}
	return bytes.NewReader(garbled(content))
}

// garbled inverts one bit in the middle of the content, in place.
func garbled(content []byte) []byte {
	if len(content) > 0 {
		content[len(content)/2] ^= 1
	}
	return content
}

// dropConnection ends the handler, and closes its connection without completing the reply.
func dropConnection() {
	panic(http.ErrAbortHandler)
}
