//! The command line of `nats-server store`. The doc comments are its help.

use clap::{Args, Parser, Subcommand};
use nats_backup::lines::{End, Selection};
use nats_base::config::literal::written_path;
use std::path::PathBuf;

const AFTER_HELP: &str = "\
Exit status: 0 if no damage was found, 1 if some was, 2 if the command failed.

Examples:
  nats-server store verify -c /etc/nats-server.conf
  nats-server store dump /var/lib/nats --stream ORDERS --subject 'orders.eu.>'
  nats-server store export /var/lib/nats --output saved";

/// Reads the store directory of a stopped server, and changes nothing in it.
#[derive(Parser)]
#[command(bin_name = "nats-server store", after_help = AFTER_HELP)]
pub(super) struct Arguments {
    #[command(subcommand)]
    pub command: Command,
}

#[derive(Subcommand)]
pub(super) enum Command {
    /// Show accounts, streams and consumers, with their sizes
    List(StoreArguments),
    /// Check every checksum, and name what is lost
    Verify(StoreArguments),
    /// Print messages, a RAFT log or the assignments as lines of JSON
    Dump(Dump),
    /// Write backups that `nats backup restore` loads
    Export(ExportArguments),
}

#[derive(Args)]
pub(super) struct StoreArguments {
    /// The server's store_dir, or the directory `jetstream` in it
    #[arg(required_unless_present = "config")]
    pub dir: Option<PathBuf>,
    /// Take the directory, its keys and its remote storage from the server's configuration
    #[arg(short, long, value_name = "FILE")]
    pub config: Option<String>,
    /// Decrypt with the key in FILE
    #[arg(long, value_name = "FILE")]
    pub key_file: Option<PathBuf>,
    /// Only this account
    #[arg(long, value_name = "NAME")]
    pub account: Option<String>,
    /// Only this stream, or this orphan
    #[arg(long, value_name = "NAME")]
    pub stream: Option<String>,
    /// Leave out log entries that are not known to be committed
    #[arg(long)]
    pub committed: bool,
    /// Print JSON in place of tables and sentences
    #[arg(long)]
    pub json: bool,
}

#[derive(Args)]
pub(super) struct Dump {
    #[command(flatten)]
    pub source: StoreArguments,
    #[command(flatten)]
    pub selection: Selection,
    /// Print this RAFT log: one that `list` names, or _meta_. Sequences then select its indexes
    #[arg(long, value_name = "GROUP")]
    #[arg(conflicts_with_all = ["account", "stream", "subject", "from_time", "to_time"])]
    pub log: Option<String>,
    /// Print the assignments of the cluster's streams and consumers
    #[arg(long, conflicts_with_all = ["log", "subject", "from_seq", "from_time", "End"])]
    pub assignments: bool,
}

#[derive(Args)]
pub(super) struct ExportArguments {
    #[command(flatten)]
    pub source: StoreArguments,
    /// Write each backup to DIR/ACCOUNT/STREAM
    #[arg(short, long, value_name = "DIR", value_parser = written_path::<PathBuf>)]
    pub output: PathBuf,
    #[command(flatten)]
    pub end: End,
}

impl Command {
    pub(super) fn source(&self) -> &StoreArguments {
        match self {
            Command::List(source) | Command::Verify(source) => source,
            Command::Dump(Dump { source, .. })
            | Command::Export(ExportArguments { source, .. }) => source,
        }
    }
}

impl StoreArguments {
    pub(super) fn selects(&self, account: &str, stream: &str) -> bool {
        self.account.as_ref().is_none_or(|wanted| wanted == account)
            && self.stream.as_ref().is_none_or(|wanted| wanted == stream)
    }

    pub(super) fn selects_all(&self) -> bool {
        self.account.is_none() && self.stream.is_none()
    }
}
