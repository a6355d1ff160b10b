// Package rig runs real servers whose routes and disks can be made to fail. It needs Linux, but no privileges, and
// takes any server that reads NATS configuration files.
package rig

import (
	"errors"
	"fmt"
	"path/filepath"
	"strings"
	"syscall"
	"time"
)

// StepTime is how long one thing that must happen may take, with a debug build on a busy machine.
const StepTime = 60 * time.Second

// Gossip is sent to an address at which nothing listens, so that it finds no way around the proxies. Clients are not
// told of other servers, so that they stay where a test has put them.
const clusterBlock = "cluster { name: C, listen: %q, advertise: %q, no_advertise: true, routes: [%s] }\n"

// Cluster owns server processes, their ports, and the proxies between them.
type Cluster struct {
	Directory string
	Nodes     []*Node
	sockets   []int
	proxies   map[route]*proxy
}

// route is the direction in which a connection is dialed.
type route struct{ from, to *Node }

// Reserve binds a socket that does not listen. That keeps the port from others, also while its server is down. The
// server can use it, as both set SO_REUSEADDR.
func (c *Cluster) Reserve(address *string) error {
	socket, err := syscall.Socket(syscall.AF_INET, syscall.SOCK_STREAM|syscall.SOCK_CLOEXEC, 0)
	if err != nil {
		return err
	}
	c.sockets = append(c.sockets, socket)
	if err := syscall.Bind(socket, &syscall.SockaddrInet4{Addr: [4]byte{127, 0, 0, 1}}); err != nil {
		return err
	}
	bound, err := syscall.Getsockname(socket)
	if err != nil {
		return err
	}
	*address = fmt.Sprint("127.0.0.1:", bound.(*syscall.SockaddrInet4).Port)
	return syscall.SetsockoptInt(socket, syscall.SOL_SOCKET, syscall.SO_REUSEADDR, 1)
}

// Add makes a server that has no routes and does not run yet.
func (c *Cluster) Add(name, binary string) (*Node, error) {
	n := &Node{Name: name, Binary: binary, Store: filepath.Join(c.Directory, name)}
	c.Nodes = append(c.Nodes, n)
	return n, errors.Join(c.Reserve(&n.ClientAddress), c.Reserve(&n.MonitorAddress), c.Reserve(&n.routeAddress))
}

// Mesh gives routes to the servers that were added so far. Each reaches each other one through a proxy of its own.
func (c *Cluster) Mesh() error {
	var nowhere string
	if err := c.Reserve(&nowhere); err != nil {
		return err
	}
	c.proxies = map[route]*proxy{}
	for _, n := range c.Nodes {
		// The number of routes, its own included, is the size that a new meta group expects.
		routes := []string{fmt.Sprintf(`"nats://%s"`, n.routeAddress)}
		for _, other := range c.Nodes {
			if other == n {
				continue
			}
			p, err := newProxy(other.routeAddress)
			if err != nil {
				return err
			}
			c.proxies[route{n, other}] = p
			routes = append(routes, fmt.Sprintf(`"nats://%s"`, p.listener.Addr()))
		}
		n.Settings += fmt.Sprintf(clusterBlock, n.routeAddress, nowhere, strings.Join(routes, ", "))
	}
	return nil
}

// Start starts all servers, and returns when they are healthy.
func (c *Cluster) Start() error {
	for _, n := range c.Nodes {
		if err := n.Start(); err != nil {
			return err
		}
	}
	for _, n := range c.Nodes {
		if err := n.WaitUntilHealthy(MetaOnly); err != nil {
			return err
		}
	}
	return nil
}

// Close kills all servers. It returns an error if one had ended by itself.
func (c *Cluster) Close() (err error) {
	for _, n := range c.Nodes {
		err = errors.Join(err, n.Kill())
	}
	for _, p := range c.proxies {
		p.close()
	}
	for _, socket := range c.sockets {
		syscall.Close(socket)
	}
	return err
}

// SetRoutes decides what becomes of the routes that a server dials and of those that it accepts. Its clients stay.
func (c *Cluster) SetRoutes(n *Node, dialed, accepted Mode) {
	for r, p := range c.proxies {
		switch n {
		case r.from:
			p.set(dialed)
		case r.to:
			p.set(accepted)
		}
	}
}

// SetRoute decides what becomes of the connections between two servers.
func (c *Cluster) SetRoute(a, b *Node, how Mode) {
	c.proxies[route{a, b}].set(how)
	c.proxies[route{b, a}].set(how)
}

// Eventually polls until there is no error, and returns the last one if that takes too long.
func Eventually(limit time.Duration, attempt func() error) error {
	for began := time.Now(); ; time.Sleep(20*time.Millisecond + time.Since(began)/50) {
		if err := attempt(); err == nil || time.Since(began) > limit {
			return err
		}
	}
}
