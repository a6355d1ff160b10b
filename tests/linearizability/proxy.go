package main

import (
	"net"
	"sync"
)

type mode int

const (
	forwarding mode = iota
	// Connections stay open, and their bytes arrive only after the partition, as when packets are dropped.
	stalled
	// Connections are closed, and so is every new one.
	cut
)

// proxy forwards TCP connections to one address.
type proxy struct {
	listener net.Listener
	// Its lock guards the fields below.
	changed *sync.Cond
	mode    mode
	sockets []net.Conn
}

func newProxy(target string) (*proxy, error) {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		return nil, err
	}
	p := &proxy{listener: listener, changed: sync.NewCond(new(sync.Mutex))}
	go func() {
		for {
			near, err := listener.Accept()
			if err != nil {
				return
			}
			p.connect(near, target)
		}
	}()
	return p, nil
}

func (p *proxy) connect(near net.Conn, target string) {
	p.changed.L.Lock()
	defer p.changed.L.Unlock()
	if p.mode != cut {
		if far, err := net.Dial("tcp", target); err == nil {
			p.sockets = append(p.sockets, near, far)
			go p.forward(near, far)
			go p.forward(far, near)
			return
		}
	}
	near.Close()
}

func (p *proxy) forward(from, to net.Conn) {
	defer from.Close()
	defer to.Close()
	bytes := make([]byte, 64*1024)
	for {
		count, readError := from.Read(bytes)
		// The end of a connection does not cross a black hole either.
		p.changed.L.Lock()
		for p.mode == stalled {
			p.changed.Wait()
		}
		p.changed.L.Unlock()
		if _, err := to.Write(bytes[:count]); err != nil || readError != nil {
			return
		}
	}
}

func (p *proxy) set(m mode) {
	p.changed.L.Lock()
	defer p.changed.L.Unlock()
	p.mode = m
	if m == cut {
		for _, socket := range p.sockets {
			socket.Close()
		}
		p.sockets = nil
	}
	p.changed.Broadcast()
}

func (p *proxy) close() {
	p.listener.Close()
	p.set(cut)
}
