package main

import (
	"errors"
	"fmt"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"time"
)

// Gossip is sent to an address at which nothing listens, so that it finds no way around the proxies. Clients are not
// told of other servers, so that they stay spread over all.
const configuration = `server_name: %s
listen: %q
http: %q
jetstream { store_dir: %q }
cluster { name: C, listen: %q, advertise: %q, no_advertise: true, routes: [%s] }
`

// cluster is three server processes. Each reaches each other one through a proxy of its own.
type cluster struct {
	directory string
	nodes     []*node
	sockets   []int
}

type node struct {
	name, files                                 string
	clientAddress, monitorAddress, routeAddress string
	// Those of its routes, in both directions.
	proxies []*proxy
	process *os.Process
}

// reserve binds a socket that does not listen. That keeps the port from others, also while its server is down. The
// server can use it, as both set SO_REUSEADDR.
func (c *cluster) reserve(address *string) error {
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

func (c *cluster) start() error {
	var nowhere string
	err := c.reserve(&nowhere)
	for _, name := range []string{"n0", "n1", "n2"} {
		n := &node{name: name, files: filepath.Join(c.directory, name)}
		err = errors.Join(err, c.reserve(&n.clientAddress), c.reserve(&n.monitorAddress), c.reserve(&n.routeAddress))
		c.nodes = append(c.nodes, n)
	}
	if err != nil {
		return err
	}
	for _, n := range c.nodes {
		// The number of routes, its own included, is the size that a new meta group expects.
		routes := []string{fmt.Sprintf(`"nats://%s"`, n.routeAddress)}
		for _, other := range c.nodes {
			if other == n {
				continue
			}
			p, err := newProxy(other.routeAddress)
			if err != nil {
				return err
			}
			n.proxies, other.proxies = append(n.proxies, p), append(other.proxies, p)
			routes = append(routes, fmt.Sprintf(`"nats://%s"`, p.listener.Addr()))
		}
		text := fmt.Appendf(nil, configuration,
			n.name, n.clientAddress, n.monitorAddress, n.files, n.routeAddress, nowhere, strings.Join(routes, ", "))
		if err := errors.Join(os.WriteFile(n.files+".conf", text, 0o644), n.start()); err != nil {
			return err
		}
	}
	for _, n := range c.nodes {
		if err := n.waitUntilHealthy(); err != nil {
			return err
		}
	}
	return nil
}

func (c *cluster) close() (err error) {
	for _, n := range c.nodes {
		err = errors.Join(err, n.kill())
		for _, p := range n.proxies {
			p.close()
		}
	}
	for _, socket := range c.sockets {
		syscall.Close(socket)
	}
	return err
}

func (n *node) start() error {
	log, err := os.OpenFile(n.files+".log", os.O_WRONLY|os.O_CREATE|os.O_APPEND, 0o644)
	if err != nil {
		return err
	}
	defer log.Close()
	command := exec.Command(*binary, "-c", n.files+".conf")
	command.Stderr = log
	// No server stays behind if this program is killed, not even a paused one.
	command.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	err = command.Start()
	n.process = command.Process
	return err
}

// kill returns an error if the server had ended by itself, which two healthy ones would otherwise hide.
func (n *node) kill() error {
	if n.process == nil {
		return nil
	}
	n.process.Kill()
	state, err := n.process.Wait()
	n.process = nil
	if err == nil && state.Sys().(syscall.WaitStatus).Signal() != syscall.SIGKILL {
		return fmt.Errorf("%s has ended by itself: %v", n.name, state)
	}
	return err
}

// waitUntilHealthy leaves out streams and consumers: those of watchers that a fault has cut short may linger.
func (n *node) waitUntilHealthy() error {
	monitor := http.Client{Timeout: 5 * time.Second}
	return eventually(stepTime, func() error {
		reply, err := monitor.Get("http://" + n.monitorAddress + "/healthz?js-meta-only=true")
		if err != nil {
			return err
		}
		reply.Body.Close()
		if reply.StatusCode != http.StatusOK {
			return fmt.Errorf("%s is not healthy: %s", n.name, reply.Status)
		}
		return nil
	})
}

// partition separates the server from the others, but not from its clients.
func (n *node) partition(how mode) (heal func() error) {
	set := func(m mode) {
		for _, p := range n.proxies {
			p.set(m)
		}
	}
	set(how)
	return func() error { set(forwarding); return nil }
}
