package main

import (
	"errors"
	"io"
	"maps"
	"net/http"
	"net/http/httptest"
	"strings"
	"syscall"
	"testing"
	"time"

	"rig"
)

const (
	objectPath = "/bucket/prefix/directory/stream/object"
	content    = "0123456789"
)

// startProxy returns a proxy to a mock, and the complete bodies that the mock has received.
func startProxy(t *testing.T, delay time.Duration) (*proxy, chan string) {
	var ports rig.Cluster
	var address string
	if err := ports.Reserve(&address); err != nil {
		t.Fatal(err)
	}
	stored := make(chan string, 10)
	mock := httptest.NewServer(http.HandlerFunc(func(writer http.ResponseWriter, request *http.Request) {
		if request.Host != address {
			t.Errorf("the signed Host header has changed to %s", request.Host)
		}
		if request.Method != http.MethodPut {
			http.ServeContent(writer, request, "", time.Time{}, strings.NewReader(content))
		} else if body, err := io.ReadAll(request.Body); err == nil {
			stored <- string(body)
		}
	}))
	p, err := newProxy(address, mock.Listener.Addr().String(), delay)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		p.refuse()
		mock.Close()
		ports.Close()
	})
	return p, stored
}

func send(p *proxy, method, path, byteRange string) (status int, reply string, err error) {
	var body io.Reader
	if method == http.MethodPut {
		body = strings.NewReader(content)
	}
	request, err := http.NewRequest(method, "http://"+p.address+path, body)
	if err != nil {
		return 0, "", err
	}
	request.Close = true
	if byteRange != "" {
		request.Header.Set("Range", byteRange)
	}
	response, err := http.DefaultClient.Do(request)
	if err != nil {
		return 0, "", err
	}
	defer response.Body.Close()
	bytes, err := io.ReadAll(response.Body)
	return response.StatusCode, string(bytes), err
}

func TestFaultsChangeOneBody(t *testing.T) {
	for _, row := range []struct {
		method        string
		fault         fault
		status        int
		reply, stored string
		fails         bool
	}{
		{"GET", forward, 200, content, "", false},
		{"GET", garble, 200, "0123446789", "", false},
		{"GET", cut, 200, "01234", "", true},
		{"PUT", forward, 200, "", content, false},
		{"PUT", garble, 200, "", "0123446789", false},
		{"PUT", cut, 0, "", "", true},
		{"PUT", busy, 503, "<Error><Code>SlowDown</Code><Message>The proxy is busy.</Message></Error>", "", false},
	} {
		p, bodies := startProxy(t, 0)
		p.set(always(row.fault))
		status, reply, err := send(p, row.method, objectPath, "")
		stored := ""
		if len(bodies) > 0 {
			stored = <-bodies
		}
		if status != row.status || reply != row.reply || stored != row.stored || (err != nil) != row.fails {
			t.Errorf("%+v: status %d, reply %q, stored %q, error %v", row, status, reply, stored, err)
		}
	}
}

func TestHangingRequestFailsWhenTheRuleChanges(t *testing.T) {
	for _, chosen := range []fault{hang, hangAfter} {
		p, stored := startProxy(t, 0)
		arrived, result := make(chan struct{}), make(chan error)
		p.set(func(*http.Request) fault {
			close(arrived)
			return chosen
		})
		go func() {
			_, _, err := send(p, "PUT", objectPath, "")
			result <- err
		}()
		<-arrived
		if chosen == hangAfter {
			<-stored
		}
		p.set(always(forward))
		if err := <-result; err == nil || len(stored) > 0 {
			t.Errorf("fault %d: error %v, and %d further bodies", chosen, err, len(stored))
		}
	}
}

func TestConnectionsAreRefusedUntilTheNextRule(t *testing.T) {
	p, _ := startProxy(t, 0)
	p.refuse()
	if _, _, err := send(p, "GET", objectPath, ""); !errors.Is(err, syscall.ECONNREFUSED) {
		t.Errorf("the error is %v", err)
	}
	p.set(always(forward))
	if _, reply, err := send(p, "GET", objectPath, ""); reply != content {
		t.Errorf("reply %q, error %v", reply, err)
	}
}

func TestRequestsAreDelayedAndCountedByKind(t *testing.T) {
	const delay = 10 * time.Millisecond
	p, _ := startProxy(t, delay)
	send(p, "GET", objectPath, "")
	before, began := p.requests(), time.Now()

	if status, reply, err := send(p, "GET", objectPath, "bytes=2-4"); status != 206 || reply != "234" {
		t.Errorf("status %d, reply %q, error %v", status, reply, err)
	}
	send(p, "GET", objectPath, "")
	send(p, "PUT", objectPath, "")
	send(p, "GET", "/bucket/prefix/directory/marker", "")
	send(p, "GET", "/bucket?list-type=2", "")

	wanted := counts{"GET with Range": 1, "GET": 1, "PUT": 1, "GET of a marker": 1, "listing": 1}
	if counted := p.requests().since(before); !maps.Equal(counted, wanted) {
		t.Errorf("counted %v", counted)
	}
	if elapsed := time.Since(began); elapsed < 5*delay {
		t.Errorf("five requests took only %v", elapsed)
	}
}
