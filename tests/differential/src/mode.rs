//! The comparison modes.

use crate::programs::{Action, Step};
use std::path::PathBuf;
use std::{env, fs, io};

/// The two sides of a comparison.
#[derive(Clone, Copy, PartialEq, Eq, Debug, clap::ValueEnum)]
pub enum Mode {
    /// Our server, and the Go server.
    Go,
    /// Three of our servers, and three Go servers; streams have three replicas.
    GoCluster,
    /// Streams of one replica, and of three, each on three of our servers.
    Replicas,
    /// Streams in memory, and in files, each on one of our servers.
    Storage,
}

/// The servers of one side, and what its streams get unless the program chooses.
#[derive(Clone)]
pub struct Side {
    pub binary: PathBuf,
    pub servers: usize,
    pub replicas: usize,
    pub storage: &'static str,
}

impl Mode {
    /// Returns the left and the right side, with the binaries that the environment names.
    pub fn sides(self) -> io::Result<[Side; 2]> {
        let servers = if self.is_clustered() { 3 } else { 1 };
        let ours = binary("NATS_SERVER_BIN")?;
        let mut left = Side { binary: ours, servers, replicas: servers, storage: "file" };
        let mut right = left.clone();
        match self {
            Mode::Go | Mode::GoCluster => right.binary = binary("NATS_PEER_BIN")?,
            Mode::Replicas => left.replicas = 1,
            Mode::Storage => left.storage = "memory",
        }
        Ok([left, right])
    }

    /// Returns whether each side has three servers.
    pub fn is_clustered(self) -> bool {
        matches!(self, Mode::GoCluster | Mode::Replicas)
    }

    /// Returns the fields that show the property that this mode varies.
    pub fn varied_fields(self) -> &'static [&'static str] {
        match self {
            Mode::Go | Mode::GoCluster => &[],
            Mode::Replicas => &["num_replicas", "cluster", "reserved_memory", "reserved_storage"],
            // `bytes` differs because a message has a different overhead in memory than in a file.
            Mode::Storage => &["storage", "memory", "bytes"],
        }
    }

    /// Removes the parts of a step that the two sides cannot be expected to treat alike.
    pub fn restrict(self, mut step: Step) -> Option<Step> {
        let (calls, fields): (&[&str], &[&str]) = match self {
            Mode::Go => (&[], &[]),
            // Omit this header, because only a single Go server is a valid reference for it. The
            // `Replicas` mode covers the header in clusters.
            Mode::GoCluster => (&[], &["Nats-Expected-Last-Msg-Id"]),
            Mode::Replicas => (&["STEPDOWN", "PEER", "MOVE"], &["num_replicas", "persist_mode"]),
            Mode::Storage => (&["restart"], &["storage", "max_bytes", "persist_mode"]),
        };
        if let Action::Stream { config: sent, .. }
        | Action::Consumer { config: sent, .. }
        | Action::Publish { headers: sent, .. } = &mut step.action
        {
            sent.retain(|field, _| !fields.contains(&field.as_str()));
        }
        let call = step.call();
        calls.iter().all(|word| !call.contains(word)).then_some(step)
    }
}

fn binary(variable: &str) -> io::Result<PathBuf> {
    let path = env::var(variable).map_err(|_| io::Error::other(format!("set {variable}")))?;
    fs::canonicalize(&path).map_err(|error| io::Error::other(format!("{variable}={path}: {error}")))
}
