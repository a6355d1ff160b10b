package main

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/nats-io/nats.go"
	"github.com/nats-io/nats.go/jetstream"

	"rig"
)

// server is a process with its own proxy to the bucket.
type server struct {
	*rig.Node
	proxy *proxy
}

// cluster owns one server or several.
type cluster struct {
	*options
	rig     rig.Cluster
	servers []*server
}

// add makes a server that does not run yet.
func (c *cluster) add(name string, b *bucket, maxFileStore size) (*server, error) {
	c.rig.Directory = c.directory
	var address string
	node, err := c.rig.Add(name, c.server)
	if err := errors.Join(err, c.rig.Reserve(&address)); err != nil {
		return nil, err
	}
	p, err := newProxy(address, b.Address, c.delay)
	if err != nil {
		return nil, err
	}
	node.Environment = b.environment(address)
	node.JetStream = remoteSettings(maxFileStore, c.cache)
	s := &server{node, p}
	c.servers = append(c.servers, s)
	return s, nil
}

// each calls a function for one server after the other, until it fails.
func (c *cluster) each(action func(*server) error) error {
	for _, s := range c.servers {
		if err := action(s); err != nil {
			return fmt.Errorf("%s: %w", s.Name, err)
		}
	}
	return nil
}

func (c *cluster) setRule(r rule) error {
	return c.each(func(s *server) error { return s.proxy.set(r) })
}

func (c *cluster) start() error {
	if err := c.rig.Start(); err != nil {
		return err
	}
	return c.each(func(s *server) error { return s.WaitUntilHealthy(rig.Readiness) })
}

// stop requires a clean shutdown of each server.
func (c *cluster) stop() error {
	return c.each(func(s *server) error { return s.Stop(syscall.SIGINT) })
}

func (c *cluster) close() error {
	return errors.Join(c.rig.Close(), c.each(func(s *server) error { return s.proxy.refuse() }))
}

// connect returns a client that never gives up reconnecting.
func (c *cluster) connect() (jetstream.JetStream, error) {
	var urls []string
	for _, s := range c.servers {
		urls = append(urls, "nats://"+s.ClientAddress)
	}
	connection, err := nats.Connect(strings.Join(urls, ","), nats.MaxReconnects(-1), nats.ReconnectWait(100*time.Millisecond))
	if err != nil {
		return nil, err
	}
	return jetstream.New(connection)
}

// peak follows the highest value of a measurement.
type peak struct {
	highest atomic.Int64
	stop    context.CancelFunc
}

// followPeak samples until `stop` is called. It leaves out failed samples, because servers and disks come and go.
func followPeak(sample func() (int64, error)) *peak {
	ctx, stop := context.WithCancel(context.Background())
	p := &peak{stop: stop}
	go func() {
		for ; ctx.Err() == nil; time.Sleep(100 * time.Millisecond) {
			if value, err := sample(); err == nil && value > p.highest.Load() {
				p.highest.Store(value)
			}
		}
	}()
	return p
}

func followDisk(directory string) *peak {
	return followPeak(func() (int64, error) { return rig.DiskUsage(directory) })
}

func (p *peak) String() string {
	return size(p.highest.Load()).String()
}

// residentMemory returns bytes.
func (s *server) residentMemory() (int64, error) {
	pid, _ := s.Pid()
	kilobytes, err := rig.ProcessStatus(pid, "VmRSS")
	return kilobytes * int64(kilobyte), err
}
