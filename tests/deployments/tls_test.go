package deployments

import (
	"bytes"
	"os"
	"path/filepath"
	"slices"
	"syscall"
	"testing"

	"github.com/nats-io/nats.go"
)

func TestHelmChartWithTLS(t *testing.T) {
	deploy(t, func(d *deployment) {
		routeName := "localhost"
		if *hasPodNames {
			d.values["service"] = "nats-headless"
			routeName = "*.nats-headless"
		}
		ca := d.certificate("ca", nil)
		d.certificate("server", ca, "127.0.0.1")
		d.certificate("routes", ca, routeName)
		// The chart's preStop hook starts lame duck mode.
		d.stopSignal = syscall.SIGUSR2
		pods := d.start("helm.conf", clusterOfThree, "nats-2", "nats-1", "nats-0")

		front := d.connect(urls(pods...), d.trusting("ca"))
		back := d.connect(urls(pods...), d.trusting("ca"))
		d.service(back, front, "prices")
		d.orders(jetStream(back), jetStream(front), jetStream(back), 3)
		d.bucket(jetStream(front), 3)
	})
}

func TestSelfSignedMutualTLS(t *testing.T) {
	deploy(t, func(d *deployment) {
		d.certificate("server", nil, "127.0.0.1")
		trusted := slices.Concat(
			d.certificate("office", nil).pem,
			d.certificate("till", nil, "till@example.com").pem,
			d.certificate("unmapped", nil).pem)
		ok(os.WriteFile(d.file("clients.pem"), trusted, 0o600))
		servers := d.start("self-signed.conf", clusterOfThree, "a", "b", "c")

		// The impostor has the names of the office, but another key.
		for _, extension := range []string{".pem", ".key"} {
			ok(os.Rename(d.file("office"+extension), d.file("real-office"+extension)))
		}
		d.certificate("office", nil)
		d.check(func() {
			for _, n := range servers {
				_, err := dial(urls(n), d.trusting("server"), d.presenting("office"))
				require(err != nil, "%s admits the impostor", n.Name)
			}
		})

		office := d.connect(urls(servers...), d.trusting("server"), d.presenting("real-office"))
		till := d.connect(urls(servers...), d.trusting("server"), d.presenting("till"))
		d.service(office, till, "prices")
		d.orders(jetStream(office), jetStream(till), jetStream(office), 3)
		d.denied(till, "payroll")
		d.refused(servers, d.trusting("server"), d.presenting("unmapped"))
	})
}

func TestEncryptedServerWithWebSocket(t *testing.T) {
	deploy(t, func(d *deployment) {
		d.certificate("server", d.certificate("ca", nil), "127.0.0.1")
		servers := d.start("encrypted.conf", links{}, "appliance")

		backend := d.connect(urls(servers...), user("backend"))
		browser := d.connect("wss://"+d.address("websocket", "appliance"), user("browser"), d.trusting("ca"), nats.Compression(true))
		d.service(backend, browser, "prices")
		d.orders(jetStream(backend), jetStream(browser), jetStream(backend), 1)
		d.bucket(jetStream(browser), 1)
		d.objects(jetStream(browser))
		d.denied(browser, "payroll")
		d.refused(servers, user("browser"))
		d.check(func() {
			blocks := must(filepath.Glob(servers[0].Store + "/jetstream/*/streams/OBJ_documents/msgs/*.blk"))
			require(len(blocks) > 0, "the object store has no message blocks")
			for _, block := range blocks {
				require(!bytes.Contains(must(os.ReadFile(block)), []byte("confidential")), "%s is not encrypted", block)
			}
		})
	})
}
