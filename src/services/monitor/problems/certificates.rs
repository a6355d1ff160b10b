//! When the certificates of all ports and remotes expire.

use jetstream_api::problem::{Finding, Kind};
use nats_base::config::options::Options;
use nats_base::config::options::tls::TlsOptions;
use nats_base::tls::certificates::chain;
use nats_base::tls::server::expiry;
use parking_lot::Mutex;
use std::sync::{Arc, Weak};
use std::time::{Duration, SystemTime};

/// A certificate with fewer days left is a problem.
const MIN_DAYS: i64 = 14;

/// The expiry times of the certificates in use.
///
/// Invariant: the certificates are parsed once for each version of the options.
#[derive(Default)]
pub(crate) struct Certificates(Mutex<(Weak<Options>, Arc<[Expiry]>)>);

struct Expiry {
    file: String,
    /// The port or remote whose `tls {}` block names the file.
    block: &'static str,
    end: SystemTime,
}

impl Certificates {
    /// Days until the first certificate expires, rounded down; `None` without one.
    pub(crate) fn days_left(&self, options: &Arc<Options>) -> Option<i64> {
        self.expiries(options).iter().map(Expiry::days_left).min()
    }

    pub(super) fn findings(&self, options: &Arc<Options>) -> Vec<Finding> {
        self.expiries(options).iter().filter_map(Expiry::finding).collect()
    }

    fn expiries(&self, options: &Arc<Options>) -> Arc<[Expiry]> {
        let (parsed, expiries) = &mut *self.0.lock();
        let current = Arc::downgrade(options);
        if !parsed.ptr_eq(&current) {
            *parsed = current;
            *expiries = options.tls_blocks().flat_map(|(name, tls)| of_block(name, tls)).collect();
        }
        expiries.clone()
    }
}

/// A chain expires with its earliest certificate, and a CA bundle with its latest, because a bundle
/// often keeps an old certificate next to its successor.
fn of_block(block: &'static str, tls: &TlsOptions) -> Vec<Expiry> {
    let ends = |pem: &[u8]| chain(pem).into_iter().filter_map(|der| expiry(&der));
    let chains = tls.certificates.iter().map(|pair| (&pair.cert_file, ends(&pair.chain).min()));
    let authorities = tls.ca.iter().map(|pem| (&tls.ca_file, ends(pem).max()));
    let files = chains.chain(authorities);
    files.filter_map(|(file, end)| Some(Expiry { file: file.clone(), block, end: end? })).collect()
}

impl Expiry {
    fn days_left(&self) -> i64 {
        let days = |time: Duration| i64::try_from(time.as_secs() / 86_400).unwrap_or(i64::MAX);
        match self.end.duration_since(SystemTime::now()) {
            Ok(left) => days(left),
            Err(over) => -days(over.duration()) - 1,
        }
    }

    fn finding(&self) -> Option<Finding> {
        let (kind, when) = match self.days_left() {
            ..0 => (Kind::CertificateExpired, "has expired".to_owned()),
            0 => (Kind::CertificateExpiring, "expires within a day".to_owned()),
            days @ 1..MIN_DAYS => (Kind::CertificateExpiring, format!("expires in {days} d")),
            _ => return None,
        };
        let cause = format!("A certificate for {} {when}.", self.block);
        Some(Finding::new(kind, cause).with_item(&self.file))
    }
}
