package deployments

import (
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"
	"net"
	"os"
	"strings"
	"time"

	"github.com/nats-io/nats.go"
)

type certificate struct {
	*x509.Certificate
	key *ecdsa.PrivateKey
	pem []byte
}

// certificate writes NAME.pem and NAME.key. Without an issuer, the certificate is like one from `openssl req -x509`:
// self-signed, with CA:TRUE and no key usage.
func (d *deployment) certificate(name string, issuer *certificate, alternativeNames ...string) *certificate {
	c := &certificate{key: must(ecdsa.GenerateKey(elliptic.P256(), rand.Reader))}
	c.Certificate = &x509.Certificate{
		Subject:   pkix.Name{CommonName: name, Organization: []string{"Example"}},
		NotBefore: time.Now().Add(-time.Hour), NotAfter: time.Now().AddDate(0, 3, 0),
		BasicConstraintsValid: true,
	}
	for _, alternative := range alternativeNames {
		switch address := net.ParseIP(alternative); {
		case address != nil:
			c.IPAddresses = append(c.IPAddresses, address)
		case strings.Contains(alternative, "@"):
			c.EmailAddresses = append(c.EmailAddresses, alternative)
		default:
			c.DNSNames = append(c.DNSNames, alternative)
		}
	}
	if issuer == nil {
		c.IsCA = true
		issuer = c
	} else {
		c.KeyUsage = x509.KeyUsageDigitalSignature
		c.ExtKeyUsage = []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth, x509.ExtKeyUsageClientAuth}
	}

	signed := must(x509.CreateCertificate(rand.Reader, c.Certificate, issuer.Certificate, c.key.Public(), issuer.key))
	c.Certificate = must(x509.ParseCertificate(signed))
	c.pem = pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: signed})
	key := pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: must(x509.MarshalPKCS8PrivateKey(c.key))})
	ok(os.WriteFile(d.file(name+".pem"), c.pem, 0o600))
	ok(os.WriteFile(d.file(name+".key"), key, 0o600))
	return c
}

func (d *deployment) trusting(name string) nats.Option { return nats.RootCAs(d.file(name + ".pem")) }

func (d *deployment) presenting(name string) nats.Option {
	return nats.ClientCert(d.file(name+".pem"), d.file(name+".key"))
}
