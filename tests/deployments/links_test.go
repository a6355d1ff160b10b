package deployments

import (
	"fmt"
	"testing"

	"github.com/nats-io/nats.go"
	"github.com/nats-io/nats.go/jetstream"
)

func TestHubWithRestrictedLeafnodes(t *testing.T) {
	deploy(t, func(d *deployment) {
		d.certificate("hub", d.certificate("ca", nil), "127.0.0.1")
		hub := d.start("hub.conf", clusterOfThree, "hub-a", "hub-b", "hub-c")
		branches := d.start("branch.conf", links{hubs: 1}, "store", "warehouse")

		office := d.connect(urls(hub...), user("office"))
		store := d.connect(urls(branches[0]), nats.CustomInboxPrefix("_INBOX.store"))
		warehouse := d.connect(urls(branches[1]), nats.CustomInboxPrefix("_INBOX.warehouse"))
		d.service(office, store, "prices")
		d.service(warehouse, store, "stock")
		d.orders(jetStream(office), jetStream(store), must(jetstream.NewWithDomain(warehouse, "hub", apiTimeout)), 3)
		d.isolated(office, store, "payroll")
		d.isolated(store, office, "salaries")
		d.isolated(store, office, "_INBOX.warehouse.secret")
		d.refused(hub, user("store"))
	})
}

func TestEdgeDomainWithMirrorAndSource(t *testing.T) {
	deploy(t, func(d *deployment) {
		cloud := d.connect(urls(d.start("cloud.conf", links{}, "cloud")...), user("fleet"))
		edge := d.connect(urls(d.start("edge.conf", links{hubs: 1}, "edge")...), user("fleet"))
		d.service(cloud, edge, "prices")
		d.service(edge, cloud, "status")
		d.orders(jetStream(cloud), jetStream(edge), must(jetstream.NewWithDomain(edge, "cloud", apiTimeout)), 1)

		// Readings are stored at the edge and collected in the cloud. Settings travel in the other direction.
		must(jetStream(edge).CreateStream(ctx, jetstream.StreamConfig{Name: "READINGS", Subjects: []string{"readings.*"}}))
		collected := must(jetStream(cloud).CreateStream(ctx, jetstream.StreamConfig{
			Name: "COLLECTED", Sources: []*jetstream.StreamSource{{Name: "READINGS", Domain: "edge"}},
		}))
		settings := must(jetStream(cloud).CreateKeyValue(ctx, jetstream.KeyValueConfig{Bucket: "settings"}))
		// The library sets mirror_direct.
		mirror := must(jetStream(edge).CreateKeyValue(ctx, jetstream.KeyValueConfig{
			Bucket: "copy", Mirror: &jetstream.StreamSource{Name: "settings", Domain: "cloud"},
		}))
		d.check(func() {
			value := fmt.Sprint(d.round)
			must(jetStream(edge).Publish(ctx, "readings.pump", []byte(value)))
			must(settings.PutString(ctx, "round", value))
			d.waitForRounds(collected, "readings.pump")
			eventually(func() error {
				entry, err := mirror.Get(ctx, "round")
				return errorUnless(err == nil && string(entry.Value()) == value, "the mirror lacks round %s: %v", value, err)
			})
			// A mirror starts to answer for its origin some time after it has caught up.
			eventually(func() error {
				reply, err := edge.Request("$JS.API.DIRECT.GET.KV_settings.$KV.settings.round", nil, requestTime)
				return errorUnless(err == nil && string(reply.Data) == value, "a get under the origin's name lacks round %s: %v", value, err)
			})
		})
	})
}

func TestRegionsWithGateways(t *testing.T) {
	deploy(t, func(d *deployment) {
		d.certificate("gateway", d.certificate("ca", nil), "127.0.0.1")
		d.values["region"] = "east"
		eastServers := d.launch("region.conf", links{routes: 2 * routesPerPeer, gateways: 1}, "east-a", "east-b", "east-c")
		d.values["region"] = "west"
		westServers := d.start("region.conf", links{routes: routesPerPeer, gateways: 1}, "west-a", "west-b")

		east := d.connect(urls(eastServers...), user("shop"))
		west := d.connect(urls(westServers...), user("shop"))
		d.service(east, west, "prices")
		d.service(west, east, "stock")
		d.orders(jetStream(east), jetStream(west), jetStream(west), 3)
		d.bucket(jetStream(west), 1)
		d.isolated(east, d.connect(urls(westServers...), user("guest")), "payroll")
	})
}
