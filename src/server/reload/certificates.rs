//! Reloads certificates as soon as their files change. Unlike with the Go server, renewing them
//! needs no configuration reload.

use super::{LinksTls, make_tls, restart_ocsp};
use crate::server::Server;
use crate::server::replace::PortsTls;
use nats_base::config::environment::ProcessEnvironment;
use nats_base::config::options::Options;
use nats_base::config::options::tls::TlsOptions;
use nats_base::tls::TlsError;
use std::os::unix::fs::MetadataExt;
use std::sync::Arc;

/// Identifies a version of a file without reading it: device, inode, size, and modification time in
/// seconds and nanoseconds. `None` if the file is missing.
type Stamp = Option<(u64, u64, u64, i64, i64)>;

/// Watches the files of the `tls {}` blocks of all ports and remotes.
#[derive(Debug, Default)]
pub(crate) struct CertificateFiles {
    seen: Vec<Stamp>,
    /// Whether the last attempt failed. The cause may be fixed without changing the stamp, for
    /// example by `chown`.
    has_failed: bool,
}

impl CertificateFiles {
    /// Loads new certificates, keys and CAs if the files have changed since the last call. Unusable
    /// files are logged once and tried again, and their old certificates stay in use.
    pub(crate) fn follow(&mut self, server: &Arc<Server>) {
        let now = blocks(&server.core().options()).flat_map(files).map(stamp).collect();
        if let Some(error) = self.renew_if_due(now, || renew(server)) {
            log_warn!(
                server.core().log,
                "Certificates have changed but cannot be used, the old ones stay: {error}"
            );
        }
    }

    /// Returns the error of `renew`, unless an error was already returned for these versions of the
    /// files.
    fn renew_if_due(
        &mut self,
        now: Vec<Stamp>,
        renew: impl FnOnce() -> Result<(), TlsError>,
    ) -> Option<TlsError> {
        let has_changed = now != self.seen;
        if !has_changed && !self.has_failed {
            return None;
        }
        let error = renew().err();
        self.seen = now;
        self.has_failed = error.is_some();
        if has_changed { error } else { None }
    }
}

fn blocks(options: &Options) -> impl Iterator<Item = &TlsOptions> {
    options.tls_blocks().map(|(_, tls)| tls)
}

fn link_blocks(options: &Options) -> impl Iterator<Item = &TlsOptions> {
    [&options.cluster.tls, &options.gateway.tls, &options.leafnode.tls]
        .into_iter()
        .chain(options.gateway.remotes.iter().map(|remote| &remote.tls))
        .chain(options.leafnode.remotes.iter().map(|remote| &remote.tls))
        .flatten()
}

fn files(tls: &TlsOptions) -> impl Iterator<Item = &str> {
    let pairs = tls.certificates.iter().flat_map(|pair| [&pair.cert_file, &pair.key_file]);
    pairs.chain([&tls.ca_file]).map(String::as_str).filter(|file| !file.is_empty())
}

fn stamp(file: &str) -> Stamp {
    let found = std::fs::metadata(file).ok()?;
    Some((found.dev(), found.ino(), found.size(), found.mtime(), found.mtime_nsec()))
}

/// Reads the files again and applies them. A TLS block with an unusable file stays unchanged, and
/// does not prevent the other blocks from being renewed.
fn renew(server: &Arc<Server>) -> Result<(), TlsError> {
    let _one_at_a_time = server.begin_reload();
    let old = server.core().options();
    let mut new = Options::clone(&old);
    let mut outcome = Ok(());
    for tls in [&mut new.tls, &mut new.websocket.tls, &mut new.mqtt.tls, &mut new.http_gateway.tls]
        .into_iter()
        .chain([&mut new.cluster.tls, &mut new.gateway.tls, &mut new.leafnode.tls])
        .chain(new.gateway.remotes.iter_mut().map(|remote| &mut remote.tls))
        .chain(new.leafnode.remotes.iter_mut().map(|remote| &mut remote.tls))
        .flatten()
    {
        let mut renewed = tls.clone();
        match renewed.read_files(&ProcessEnvironment) {
            Ok(()) => *tls = renewed,
            Err(error) => outcome = Err(error),
        }
    }
    if blocks(&old).eq(blocks(&new)) {
        return outcome;
    }

    // Keep an unchanged configuration, so that TLS sessions can be resumed.
    let tls = match new.tls == old.tls {
        true => server.connections().tls(),
        false => make_tls(server.connections(), new.tls.as_ref(), &new)?,
    };
    let tls = PortsTls::new(server.connections(), tls, &old, &new)?;
    let links_changed = link_blocks(&old).ne(link_blocks(&new));
    let links_tls = links_changed.then(|| LinksTls::new(server.connections(), &new)).transpose()?;

    let before = server.connections().all_tls();
    server.replace(Arc::new(new), tls, server.core().authenticator());
    if let Some(tls) = links_tls {
        tls.apply(server.connections(), &server.core().options());
    }
    restart_ocsp(server, &before);
    log_notice!(server.core().log, "Reloaded: certificates have changed");
    outcome
}

#[cfg(test)]
mod tests {
    use super::{CertificateFiles, TlsError};

    /// Regression test: a new key file owned by root was not loaded after `chown` made it readable.
    #[test]
    fn a_failed_certificate_renewal_is_retried_and_reported_only_once() {
        let mut files = CertificateFiles::default();
        let (mut attempts, mut reports) = (0, Vec::new());
        for _ in 0..5 {
            reports.extend(files.renew_if_due(vec![None], || {
                attempts += 1;
                if attempts < 3 { Err(TlsError::MissingKeyFile) } else { Ok(()) }
            }));
        }
        assert_eq!((attempts, reports.len()), (3, 1));
    }
}
