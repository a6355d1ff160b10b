//! The monitoring endpoints.
//!
//! Serving:
//! * [`service`]: the reactor of the monitoring port, with a thread of its own;
//! * [`render_threads`]: the threads that render documents, so that a large document does not delay
//!   other requests;
//! * [`http`]: the HTTP/1.1 connection engine: bytes in, requests out;
//! * [`response`]: the exact bytes of a response;
//! * [`request`]: a parsed request, its path and its query;
//! * [`parameters`]: the typed query parameters and their error texts;
//! * [`endpoints`]: routes requests to documents.
//!
//! Each document is a plain structure that is built from a snapshot of the server, and has the Go
//! server's fields in the same order. The documents are [`varz`], [`connz`], [`subsz`],
//! [`accountz`], [`accstatz`], [`healthz`], [`jsz`], [`raftz`], [`links`] (routes, gateways,
//! leafnodes), [`queues`], [`debug`] and the page in [`root`]. The Go server does not have
//! [`statusz`], which feeds that page, [`metrics`] or [`problems`]. For a disabled subsystem, the
//! documents show what the Go server shows.
//!
//! Invariant: monitoring never holds a server lock for more than a few microseconds at a time,
//! regardless of the number of connections, and never holds a lock that message delivery needs.

pub(crate) mod accountz;
pub(crate) mod accstatz;
pub mod connz;
pub(crate) mod debug;
pub(crate) mod endpoints;
pub mod healthz;
pub mod history;
pub(crate) mod http;
pub(crate) mod jetstream;
pub mod jsz;
pub mod links;
pub(crate) mod metrics;
pub mod parameters;
pub mod problems;
pub(crate) mod queues;
pub(crate) mod raftz;
pub(crate) mod render_threads;
pub(crate) mod request;
pub mod response;
pub(crate) mod root;
pub mod service;
pub(crate) mod statusz;
pub(crate) mod subsz;
pub(crate) mod usage;
pub mod varz;

use std::collections::BTreeMap;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};

macro_rules! counted {
    ($($name:ident $path:literal,)*) => {
        /// The endpoints whose requests are counted (`http_req_stats`).
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum CountedEndpoint {
            $(#[doc = $path] $name,)*
        }

        const COUNTED_PATHS: &[&str] = &[$($path,)*];
    };
}

counted! {
    Root "/",
    Varz "/varz",
    Connz "/connz",
    Routez "/routez",
    Gatewayz "/gatewayz",
    Leafz "/leafz",
    Subsz "/subsz",
    Accountz "/accountz",
    Accstatz "/accstatz",
    Jsz "/jsz",
    Healthz "/healthz",
}

/// The state that monitoring keeps between requests.
#[derive(Default)]
pub struct Monitor {
    requests: [AtomicU64; COUNTED_PATHS.len()],
    /// Processor and memory use.
    pub usage: usage::Usage,
    /// The traffic of the last minutes.
    pub history: history::History,
    /// The figures of the status page.
    pub status: statusz::SnapshotCache,
    /// This server's current problems.
    pub problems: problems::Problems,
    /// When the server's certificates expire.
    pub(crate) certificates: problems::certificates::Certificates,
    /// The monitoring port, once it is open.
    pub port: OnceLock<service::MonitorPort>,
}

impl Monitor {
    /// Counts an HTTP request.
    pub fn count(&self, endpoint: CountedEndpoint) {
        if let Some(n) = self.requests.get(endpoint as usize) {
            n.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Returns the request counts by path, without the base path. Endpoints without requests are
    /// absent.
    pub fn requests(&self) -> BTreeMap<&'static str, u64> {
        COUNTED_PATHS
            .iter()
            .zip(&self.requests)
            .map(|(path, n)| (*path, n.load(Ordering::Relaxed)))
            .filter(|(_, n)| *n > 0)
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_requested_endpoints_appear_in_the_statistics() {
        let monitor = Monitor::default();
        assert!(monitor.requests().is_empty());
        monitor.count(CountedEndpoint::Varz);
        monitor.count(CountedEndpoint::Healthz);
        monitor.count(CountedEndpoint::Varz);
        assert_eq!(monitor.requests(), BTreeMap::from([("/healthz", 1), ("/varz", 2)]));
    }
}
