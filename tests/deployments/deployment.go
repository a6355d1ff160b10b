// Package deployments tests complete deployments: the servers of conf/, and applications that stay connected while
// every server is restarted or replaced. Each test describes one deployment and registers the checks of its
// application. All checks run after the startup, and again after each server's restart.
//
// A check waits only for what NATS does asynchronously, such as the propagation of a subscription or the progress of a
// mirror. Any other request must succeed at the first attempt.
package deployments

import (
	"embed"
	"encoding/json"
	"flag"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"runtime/debug"
	"slices"
	"strings"
	"sync"
	"syscall"
	"testing"
	"text/template"
	"time"

	"github.com/nats-io/nats.go"
	"rig"
)

var (
	serverBinary = flag.String("server", "", "the server to test")
	peerBinary   = flag.String("peer", "", "a Go server or an earlier release, on which each deployment starts and ends")
	directory    = flag.String("directory", "", "the directory for the servers' files")
	hasPodNames  = flag.Bool("pod-names", false, "names such as nats-0.nats-headless resolve to 127.0.0.1")

	//go:embed conf
	configurations embed.FS
)

type deployment struct {
	*testing.T
	rig.Cluster
	// values are the keys and names that configuration files read with `value`.
	values     map[string]string
	stopSignal syscall.Signal
	// round counts the runs of the checks, from 1.
	round int
	// checking is held while the checks run, which pauses background publishers.
	checking sync.Mutex

	addresses map[string]string
	links     map[*rig.Node]links
	clients   []*nats.Conn
	checks    []func()
}

// links are the connections that a server has when the deployment is complete.
type links struct{ routes, gateways, hubs int }

// Two servers of a cluster have a pool of three routes, and one route for the system account.
const routesPerPeer = 4

var clusterOfThree = links{routes: 2 * routesPerPeer}

// deploy calls describe, which starts servers and applications, and then takes the deployment through all restarts.
func deploy(t *testing.T, describe func(*deployment)) {
	t.Parallel()
	d := &deployment{
		T: t, stopSignal: syscall.SIGTERM,
		values: map[string]string{}, addresses: map[string]string{}, links: map[*rig.Node]links{},
	}
	d.Directory = must(os.MkdirTemp(*directory, t.Name()))
	t.Cleanup(d.remove)
	defer func() {
		if failure := recover(); failure != nil {
			t.Errorf("%v\n%s", failure, debug.Stack())
		}
	}()

	describe(d)
	d.runChecks()
	d.replaceAll(*serverBinary)
	if *peerBinary != "" {
		d.replaceAll(*peerBinary)
	}
}

func (d *deployment) remove() {
	if err := d.Close(); err != nil {
		d.Error(err)
	}
	if d.Failed() {
		d.Log("the servers' files are in ", d.Directory)
		return
	}
	ok(os.RemoveAll(d.Directory))
}

// start starts servers that share a configuration file, and waits until they are ready.
func (d *deployment) start(file string, expected links, names ...string) []*rig.Node {
	nodes := d.launch(file, expected, names...)
	d.waitUntilReady()
	return nodes
}

// launch starts servers without waiting for them.
func (d *deployment) launch(file string, expected links, names ...string) (nodes []*rig.Node) {
	functions := template.FuncMap{
		"address": d.address,
		"port":    func(kind, server string) string { return strings.TrimPrefix(d.address(kind, server), "127.0.0.1:") },
		"file":    d.file,
		"value":   func(name string) string { return d.values[name] },
		"servers": func() []string { return names },
	}
	configuration := must(template.New(file).Funcs(functions).ParseFS(configurations, "conf/"+file))
	for _, name := range names {
		n := must(d.Add(name, *serverBinary))
		if *peerBinary != "" {
			n.Binary = *peerBinary
		}
		var text strings.Builder
		ok(configuration.Execute(&text, n))
		n.Configuration = text.String()
		ok(n.Start())
		d.links[n] = expected
		nodes = append(nodes, n)
	}
	return nodes
}

// address returns the address of a server's listener, for example of the kind "route". The first call reserves a port.
func (d *deployment) address(kind, server string) string {
	key := kind + " " + server
	address, isReserved := d.addresses[key]
	if !isReserved {
		ok(d.Reserve(&address))
		d.addresses[key] = address
	}
	return address
}

func (d *deployment) file(name string) string { return filepath.Join(d.Directory, name) }

// runsPeer tells whether any server runs another binary than the server under test.
func (d *deployment) runsPeer() bool {
	return slices.ContainsFunc(d.Nodes, func(n *rig.Node) bool { return n.Binary != *serverBinary })
}

// replaceAll follows docs/replacing.md.
func (d *deployment) replaceAll(binary string) {
	for _, n := range d.Nodes {
		d.Logf("%s: restarting %s with %s", time.Now().Format(time.StampMilli), n.Name, binary)
		if n.Binary != binary {
			report, err := exec.Command(*serverBinary, "--migrate", "-c", n.Store+".conf").CombinedOutput()
			require(err == nil, "--migrate: %v\n%s", err, report)
		}
		ok(n.Stop(d.stopSignal))
		n.Binary = binary
		ok(n.Start())
		d.waitUntilReady()
		d.runChecks()
	}
}

// waitUntilReady waits until all servers are linked and healthy, and all clients have reconnected.
func (d *deployment) waitUntilReady() {
	for _, n := range d.Nodes {
		eventually(func() error { return hasLinks(n, d.links[n]) })
	}
	for _, n := range d.Nodes {
		ok(n.WaitUntilHealthy(rig.Readiness))
	}
	for _, client := range d.clients {
		eventually(func() error {
			_, err := client.RTT()
			return errorUnless(err == nil, "a client has not reconnected: %v, after %v", err, client.LastError())
		})
	}
}

func hasLinks(n *rig.Node, expected links) error {
	var state struct {
		Routes   int            `json:"num_routes"`
		Gateways map[string]any `json:"outbound_gateways"`
		Leafs    []struct {
			IsSpoke bool `json:"is_spoke"`
		}
	}
	for _, path := range []string{"/routez", "/gatewayz", "/leafz"} {
		page, err := n.Monitor(path)
		if err != nil {
			return err
		}
		ok(json.Unmarshal(page, &state))
	}
	found := links{routes: state.Routes, gateways: len(state.Gateways)}
	for _, leaf := range state.Leafs {
		if leaf.IsSpoke {
			found.hubs++
		}
	}
	return errorUnless(found == expected, "%s has the links %+v instead of %+v", n.Name, found, expected)
}

// check registers a check. Checks run in the order of their registration.
func (d *deployment) check(check func()) { d.checks = append(d.checks, check) }

func (d *deployment) runChecks() {
	d.checking.Lock()
	defer d.checking.Unlock()
	d.round++
	for _, check := range d.checks {
		check()
	}
	for _, n := range d.Nodes {
		requireNoInterventions(n)
	}
}

// requireNoInterventions fails if a server has dropped or rewritten a message that the Go server would deliver.
func requireNoInterventions(n *rig.Node) {
	var state struct{ Interventions map[string]uint64 }
	ok(json.Unmarshal(must(n.Monitor("/varz")), &state))
	require(len(state.Interventions) == 0, "%s has intervened: %v", n.Name, state.Interventions)
}

// ok fails the deployment if there is an error. Like must, require and eventually, it panics, so only the test's own
// goroutine may call it.
func ok(err error) {
	if err != nil {
		panic(err)
	}
}

func must[T any](value T, err error) T {
	ok(err)
	return value
}

func require(condition bool, format string, arguments ...any) {
	ok(errorUnless(condition, format, arguments...))
}

func eventually(attempt func() error) { ok(rig.Eventually(rig.StepTime, attempt)) }

func errorUnless(condition bool, format string, arguments ...any) error {
	if condition {
		return nil
	}
	return fmt.Errorf(format, arguments...)
}
