package rig

import (
	"net"
	"sync"
)

// Mode says what becomes of the connections of a route.
type Mode int

const (
	Forwarding Mode = iota
	// Connections stay open, and their bytes arrive only after the partition, as when packets are dropped.
	Stalled
	// Connections are closed, and so is every new one.
	Cut
	// Nothing crosses the open connections ever again, not even their end, as when a machine loses power. New
	// connections are closed.
	Lost
)

// proxy forwards TCP connections to one address.
type proxy struct {
	listener net.Listener
	// Its lock guards the fields below.
	changed *sync.Cond
	mode    Mode
	// The open sockets, and whether each is lost.
	sockets map[net.Conn]bool
}

func newProxy(target string) (*proxy, error) {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		return nil, err
	}
	p := &proxy{listener: listener, changed: sync.NewCond(new(sync.Mutex)), sockets: map[net.Conn]bool{}}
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
	if p.mode == Forwarding || p.mode == Stalled {
		if far, err := net.Dial("tcp", target); err == nil {
			p.sockets[near], p.sockets[far] = false, false
			go p.forward(near, far)
			go p.forward(far, near)
			return
		}
	}
	near.Close()
}

func (p *proxy) forward(from, to net.Conn) {
	defer p.forget(from)
	bytes := make([]byte, 64*1024)
	for {
		count, readError := from.Read(bytes)
		// The end of a connection does not cross a black hole either.
		p.changed.L.Lock()
		for p.mode == Stalled {
			p.changed.Wait()
		}
		isLost := p.sockets[from]
		p.changed.L.Unlock()

		if !isLost {
			// After a failed write the other direction still has to pass on the last words of its server.
			_, _ = to.Write(bytes[:count])
		}
		if readError != nil {
			if !isLost {
				to.(*net.TCPConn).CloseWrite()
			}
			return
		}
	}
}

func (p *proxy) forget(socket net.Conn) {
	p.changed.L.Lock()
	defer p.changed.L.Unlock()
	socket.Close()
	delete(p.sockets, socket)
}

func (p *proxy) set(m Mode) {
	p.changed.L.Lock()
	defer p.changed.L.Unlock()
	p.mode = m
	for socket := range p.sockets {
		switch m {
		case Cut:
			socket.Close()
		case Lost:
			p.sockets[socket] = true
		}
	}
	p.changed.Broadcast()
}

func (p *proxy) close() {
	p.listener.Close()
	p.set(Cut)
}
