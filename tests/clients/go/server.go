package main

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"path/filepath"
	"regexp"
	"strconv"
	"syscall"
	"time"

	"rig"
)

// How long one thing that must happen may take.
const stepTime = 15 * time.Second

var (
	websocketPort = regexp.MustCompile(`Listening for websocket clients on \S*:(\d+)`)
	clientPort    = regexp.MustCompile(`Listening for client connections on \S*:(\d+)`)
	monitorPort   = regexp.MustCompile(`Starting http monitor on \S*:(\d+)`)
)

// server is a server process on a port of its own, which it keeps when it is started again.
type server struct {
	args          []string
	port          int
	monitorPort   int
	websocketPort int
	node          rig.Node
}

// startServer starts a server with these arguments.
func startServer(args ...string) (*server, error) {
	s := &server{args: args, port: -1}
	return s, s.start()
}

// start runs the process and waits until it says that it is ready.
func (s *server) start() error {
	// The server keeps writing to its log after the directory is removed.
	directory, err := os.MkdirTemp("", "client-checks-")
	if err != nil {
		return err
	}
	defer os.RemoveAll(directory)
	s.node.Name, s.node.Binary, s.node.Store = "the server", os.Getenv("NATS_SERVER_BIN"), filepath.Join(directory, "server")
	s.node.Arguments = append(append([]string{"-a", "127.0.0.1"}, s.args...), "-p", strconv.Itoa(s.port))
	if err := s.node.Start(); err != nil {
		return err
	}
	if err := rig.Eventually(stepTime, s.readPorts); err != nil {
		return errors.Join(err, s.node.Kill())
	}
	return nil
}

// readPorts takes the ports from the log of a server that is ready.
func (s *server) readPorts() error {
	log, err := os.ReadFile(s.node.Store + ".log")
	if err != nil {
		return err
	}
	if !bytes.Contains(log, []byte("Server is ready")) {
		return fmt.Errorf("the server is not ready: %s", log)
	}
	ports := map[*regexp.Regexp]*int{clientPort: &s.port, monitorPort: &s.monitorPort, websocketPort: &s.websocketPort}
	for pattern, port := range ports {
		if found := pattern.FindSubmatch(log); found != nil {
			*port, _ = strconv.Atoi(string(found[1]))
		}
	}
	return nil
}

// kill ends the server at once, as a crash would. A server in lame duck mode may have ended already.
func (s *server) kill() {
	s.node.Kill()
}

// stop ends the server as an operator does.
func (s *server) stop() error {
	return s.node.Stop(syscall.SIGTERM)
}

// lameDuck asks the server to leave gracefully.
func (s *server) lameDuck() error {
	return s.node.Signal(syscall.SIGUSR2)
}

func (s *server) url() string {
	return fmt.Sprintf("nats://127.0.0.1:%d", s.port)
}

// raw sends bytes over a plain socket and returns what comes back until the server closes.
func (s *server) raw(data string) (string, error) {
	conn, err := net.DialTimeout("tcp", fmt.Sprintf("127.0.0.1:%d", s.port), stepTime)
	if err != nil {
		return "", err
	}
	defer conn.Close()
	conn.SetDeadline(time.Now().Add(stepTime))
	if _, err := io.WriteString(conn, data); err != nil {
		return "", err
	}
	answer, err := io.ReadAll(conn)
	return string(answer), err
}
