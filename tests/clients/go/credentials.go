package main

import (
	"errors"
	"os"
	"path/filepath"
	"strings"

	"github.com/nats-io/nats.go"
)

// material is the path of one of the files that the command made before the checks.
func (c *check) material(name string) string {
	return filepath.Join(os.Getenv("NATS_CHECK_MATERIAL"), name)
}

// with starts a server with one of the configurations.
func (c *check) with(configuration string) *server {
	s, err := startServer("-c", c.material(configuration))
	c.ok(err)
	return s
}

func bcryptPassword(c *check) {
	s := c.with("bcrypt.conf")
	defer s.kill()
	c.roundTrip(c.connectTo(s, nats.UserInfo("tomas", "walnut")))
	c.refuses(s, nats.UserInfo("tomas", "wrong"))
	c.refuses(s)
}

func (c *check) seedOption(name string) nats.Option {
	option, err := nats.NkeyOptionFromSeed(c.material(name))
	c.ok(err)
	return option
}

func nkey(c *check) {
	s := c.with("nkey.conf")
	defer s.kill()
	c.roundTrip(c.connectTo(s, c.seedOption("nkey.seed")))
	c.refuses(s, c.seedOption("other.seed"))
	c.refuses(s)
}

func operatorCredentials(c *check) {
	s := c.with("operator.conf")
	defer s.kill()
	c.roundTrip(c.connectTo(s, nats.UserCredentials(c.material("user.creds"))))
	for _, wrong := range []string{"stranger.creds", "revoked.creds", "expired.creds"} {
		c.refuses(s, nats.UserCredentials(c.material(wrong)))
	}
	c.refuses(s)
}

func noAuthUser(c *check) {
	s := c.with("no_auth_user.conf")
	defer s.kill()
	c.roundTrip(c.connectTo(s))
	c.roundTrip(c.connectTo(s, nats.UserInfo("somebody", "walnut")))
	c.refuses(s, nats.UserInfo("somebody", "wrong"))
}

// certified is a client with that certificate.
func (c *check) certified(name string) []nats.Option {
	cert, key := c.material(name+"-cert.pem"), c.material(name+"-key.pem")
	return []nats.Option{c.trusting("ca.pem"), nats.ClientCert(cert, key)}
}

func (c *check) trusting(name string) nats.Option {
	return nats.RootCAs(c.material(name))
}

// refusesTLS expects that the handshake fails with one of these texts.
func (c *check) refusesTLS(s *server, texts []string, options ...nats.Option) {
	nc, err := nats.Connect(s.url(), append(options, nats.Timeout(stepTime))...)
	if err == nil {
		nc.Close()
		c.failf("expected a refusal")
	}
	for _, text := range texts {
		if strings.Contains(err.Error(), text) {
			return
		}
	}
	c.failf("another error: %v", err)
}

func (c *check) tls(configuration string, more ...nats.Option) {
	s := c.with(configuration)
	defer s.kill()
	with := func(name string) []nats.Option { return append(c.certified(name), more...) }
	c.roundTrip(c.connectTo(s, with("client")...))
	// The server may have closed before the client had read why.
	required := []string{"certificate required", "connection reset", "broken pipe", "EOF"}
	// A certificate of an authority that the server does not name is not even sent.
	c.refusesTLS(s, required, with("stranger")...)
	c.refusesTLS(s, required, append(more, c.trusting("ca.pem"))...)
	c.refusesTLS(s, []string{"signed by unknown authority"}, append(more, c.trusting("other-ca.pem"))...)
}

func tlsClientCertificate(c *check) {
	c.tls("tls.conf")
}

func tlsHandshakeFirst(c *check) {
	c.tls("tls_first.conf", nats.TLSHandshakeFirst())
}

func tlsVerifyAndMap(c *check) {
	s := c.with("tls_map.conf")
	defer s.kill()
	c.roundTrip(c.connectTo(s, c.certified("client")...))
	nc, err := nats.Connect(s.url(), append(c.certified("nobody"), nats.Timeout(stepTime))...)
	if err == nil {
		nc.Close()
	}
	c.that(errors.Is(err, nats.ErrAuthorization), "expected a refusal: %v", err)
}
