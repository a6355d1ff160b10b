//! A survey: a check of all parts of the server for problems.

use crate::jetstream::Handle;
use crate::monitor::healthz::{HealthzOptions, healthz};
use crate::monitor::jetstream::running;
use crate::server::ServerServices;
use jetstream::shard::{Inspection, TopConsumers};
use jetstream_api::problem::{Finding, Kind};
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

/// How long a dropped line of the audit log remains a problem.
const DROPPED_LINE_MEMORY: Duration = Duration::from_secs(10 * 60);

/// The findings of one survey.
#[derive(Default)]
pub(super) struct Survey {
    pub findings: Vec<Finding>,
    pub top: [TopConsumers; 3],
    /// How many streams and consumers were visited.
    pub assets: usize,
    /// False if a shard has not answered.
    pub is_complete: bool,
    /// Whether the readiness probe was run, and has passed.
    pub has_passed_probe: bool,
}

impl Survey {
    pub(super) fn of(server: &ServerServices, with_probe: bool) -> Survey {
        let findings = server.monitor.certificates.findings(&server.core().options());
        let mut survey = Survey { findings, is_complete: true, ..Survey::default() };
        survey.add_links(server);
        survey.add_refusals(server);
        survey.add_audit_and_policies(server);
        if !server.core().options().jetstream.enabled {
            return survey;
        }

        let stopped = |cause| Finding::new(Kind::JetStreamStopped, cause);
        let Some(handle) = running(server) else {
            survey.findings.push(stopped("It was disabled after an error or a removal."));
            return survey;
        };

        let failed = |cause| Finding::new(Kind::StoreFailed, cause);
        if handle.has_stalled_disk() {
            survey.findings.push(failed("Its disk does not answer."));
        } else if handle.has_lost_store() {
            survey.findings.push(failed("Its store directory was deleted, moved or replaced."));
        } else if handle.needs_restart() {
            survey.findings.push(failed("It needs a restart after a disk error."));
        }

        if let Some(error) = handle.settings().remote.as_ref().and_then(|remote| remote.problem()) {
            let cause = format!("Requests to its remote storage fail: {error}.");
            survey.findings.push(Finding::new(Kind::RemoteStorageFailing, cause));
        }

        if handle.has_refused_extension()
            && server.core().options().shares_system_account_with_hub()
        {
            let cause = "It does not extend its hub, which could not take over all of its streams.";
            survey.findings.push(Finding::new(Kind::ForeignCluster, cause));
        }

        survey.is_complete = survey.add_jetstream(&handle).is_some();
        if !survey.is_complete {
            survey.findings.push(stopped("A shard does not answer."));
        } else if with_probe {
            survey.add_probe(server);
        }
        survey
    }

    /// Adds any failure of the readiness probe, even if it has no specific problem kind.
    fn add_probe(&mut self, server: &ServerServices) {
        let (_, health) = healthz(server, &HealthzOptions::default());
        self.has_passed_probe = health.error.is_empty();
        if !self.has_passed_probe && !server.core().lifetime.is_lame_duck() {
            let finding = Finding::new(Kind::ServerUnhealthy, "It fails /healthz.");
            self.findings.push(finding.with_detail(health.error));
        }
    }

    fn add_refusals(&mut self, server: &ServerServices) {
        let core = server.core();
        let interventions = core.account_registry().interventions();
        self.findings
            .extend(core.stats.failures.check(interventions, crate::jetstream::clock::steady()));
        for issuer in core.authenticator().oidc().issuers_without_keys() {
            let cause = "The server has no signing key of this issuer, so its users cannot log in.";
            self.findings.push(Finding::new(Kind::OidcKeysMissing, cause).with_item(issuer));
        }
        if server.monitor.problems.has_reload_failed.load(Ordering::Relaxed) {
            // The error may quote a secret from the configuration file, and the status page has no
            // login.
            let cause = "The server still runs with its previous configuration.";
            self.findings.push(Finding::new(Kind::ReloadFailed, cause));
        }
    }

    fn add_audit_and_policies(&mut self, server: &ServerServices) {
        let dropped = server.core().audit.dropped();
        if let Some((at, cause)) = dropped.last
            && at.elapsed() < DROPPED_LINE_MEMORY
        {
            let text = format!("Lines that are missing from the audit log: {}.", dropped.count);
            self.findings.push(Finding::new(Kind::AuditLinesDropped, text).with_detail(cause));
        }

        self.findings.extend(server.declarations.findings());
        if let Some(system) = server.system() {
            let leader = running(server).and_then(|handle| handle.meta()).map(|meta| meta.leader);
            let options = server.core().options();
            self.findings.extend(system.peer_settings.findings(
                &options,
                leader.as_deref(),
                || {
                    server
                        .core()
                        .account_registry()
                        .all()
                        .iter()
                        .any(|it| it.sender_subjects.is_on())
                },
                Instant::now(),
            ));
        }
    }

    fn add_links(&mut self, server: &ServerServices) {
        let down = |link: String| {
            Finding::new(Kind::LinkDown, "The link is not connected, or its peer does not respond.")
                .with_item(link)
        };
        // Report missing routes only without JetStream. With JetStream, the meta group already
        // reports the same outage as an offline server.
        if let Some(cluster) = server.connections().cluster()
            && !server.core().options().jetstream.enabled
        {
            let addresses = cluster.unconnected().into_iter();
            self.findings.extend(addresses.map(|address| down(format!("route {address}"))));
        }
        if let Some(gateways) = server.connections().gateways() {
            let options = server.core().options();
            let names = options.gateway.remotes.iter().map(|remote| &remote.name);
            let missing =
                names.filter(|it| **it != options.gateway.name && !gateways.is_responsive(it));
            self.findings.extend(missing.map(|name| down(format!("gateway {name}"))));
        }

        let Some(leafnodes) = server.connections().leafnodes() else { return };
        for remote in leafnodes.unconnected() {
            // Do not show the whole URL, which may contain a password.
            let hosts: Vec<&str> =
                remote.options.urls.iter().map(|url| url.host.as_str()).collect();
            let account = &remote.options.local_account;
            self.findings.push(down(format!("leafnode {} for {account}", hosts.join(", "))));
        }
    }

    /// Returns `None` if a shard does not answer in time.
    fn add_jetstream(&mut self, handle: &Handle) -> Option<()> {
        let mut inspection = Inspection::default();
        if let Some(availability) = handle.ask(|shard, now, _| shard.availability(now))? {
            for finding in availability.findings() {
                inspection.add(finding);
            }
        }

        for index in 0..handle.shard_count() {
            loop {
                inspection = handle.call_shard(index, move |shard, now, _| {
                    shard.inspect(&mut inspection, now);
                    inspection
                })?;
                if inspection.is_between_shards() {
                    break;
                }
            }
        }

        self.assets = inspection.visited();
        let (findings, top) = inspection.finish();
        self.findings.extend(findings);
        self.top = top;
        Some(())
    }
}
