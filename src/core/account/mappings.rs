//! The subject mappings of an account.

use super::AccountsError;
use ::sublist::transform::{MapDestination, SubjectMapping, SubjectMappings};
use nats_base::config::options::account::Mapping;
use parking_lot::RwLock;
use std::collections::BTreeMap;

pub use ::sublist::transform::Mapped;

/// An account's subject mappings, in the form in which this server applies them.
#[derive(Clone, Debug)]
pub struct Mappings {
    list: SubjectMappings,
    /// The name of this server's cluster, empty without one.
    cluster: String,
}

impl Mappings {
    /// Builds the mappings from validated configuration; `None` if there are none.
    ///
    /// # Errors
    /// A mapping cannot be built.
    pub fn new(configured: &[Mapping], cluster: &str) -> Result<Option<Mappings>, AccountsError> {
        if configured.is_empty() {
            return Ok(None);
        }
        let mut list = SubjectMappings::default();
        for mapping in configured {
            let made = mapping
                .resolve()
                .map_err(|error| AccountsError::Mapping(mapping.source.clone(), error))?;
            list.insert(made);
        }
        Ok(Some(Mappings { list, cluster: cluster.to_owned() }))
    }

    /// Returns these mappings for a server in `cluster`, or `None` if they already apply to that
    /// cluster.
    pub(super) fn in_cluster(&self, cluster: &str) -> Option<Mappings> {
        (self.cluster != cluster)
            .then(|| Mappings { list: self.list.clone(), cluster: cluster.to_owned() })
    }

    /// The mappings, in order.
    pub fn iter(&self) -> impl Iterator<Item = &SubjectMapping> {
        self.list.iter()
    }

    /// Returns the existing mappings plus a new mapping, which is omitted if its source is already
    /// mapped. Returns `None` if the new mapping is invalid.
    pub fn with(existing: Option<&Mappings>, source: &str, destination: &str) -> Option<Mappings> {
        let mut mappings = existing.cloned().unwrap_or_else(|| Mappings {
            list: SubjectMappings::default(),
            cluster: String::new(),
        });
        if mappings.list.iter().any(|known| known.source() == source.as_bytes()) {
            return Some(mappings);
        }
        let destination = MapDestination {
            subject: destination.as_bytes().to_vec(),
            weight: 100,
            cluster: String::new(),
        };
        let made = SubjectMapping::new(source.as_bytes(), &[destination]).ok()?;
        mappings.list.insert(made);
        Some(mappings)
    }

    /// Appends the mapped subject to `out`.
    pub fn map_into(
        &self,
        subject: &[u8],
        random: impl FnMut() -> u32,
        out: &mut Vec<u8>,
    ) -> Mapped {
        self.list.map_into(subject, &self.cluster, random, out)
    }
}

/// Sources and destinations of mappings.
pub type Pairs = Vec<(String, String)>;

#[derive(Debug)]
struct AddedMappings {
    system_account: String,
    to_system: Pairs,
    to_others: Pairs,
}

/// The mappings that JetStream's domain adds to every account. These mappings are kept when the
/// configured mappings change.
#[derive(Debug, Default)]
pub(super) struct DomainMappings {
    added: RwLock<Option<AddedMappings>>,
    /// `default_js_domain`: accounts whose requests go to another domain.
    defaults: BTreeMap<String, String>,
}

/// Each suffix of `$JS.<domain>.API.`, and the subject that it maps to inside the domain.
pub const DOMAIN_SUBJECTS: [(&str, &str); 9] = [
    ("INFO", "$JS.API.INFO"),
    ("STREAM.>", "$JS.API.STREAM.>"),
    ("CONSUMER.>", "$JS.API.CONSUMER.>"),
    ("DIRECT.>", "$JS.API.DIRECT.>"),
    ("META.>", "$JS.API.META.>"),
    ("SERVER.>", "$JS.API.SERVER.>"),
    ("ACCOUNT.>", "$JS.API.ACCOUNT.>"),
    ("$KV.>", "$KV.>"),
    ("$OBJ.>", "$OBJ.>"),
];

impl DomainMappings {
    /// Creates empty domain mappings with the accounts' default domains.
    pub(super) fn new(defaults: BTreeMap<String, String>) -> DomainMappings {
        DomainMappings { added: RwLock::default(), defaults }
    }

    /// Sets the domain mappings that are added whenever an account's mappings are set.
    pub(super) fn set(&self, system_account: String, to_system: Pairs, to_others: Pairs) {
        *self.added.write() = Some(AddedMappings { system_account, to_system, to_others });
    }

    /// Returns an account's configured mappings, followed by the domain mappings.
    pub(super) fn complete(&self, account: &str, mappings: Option<Mappings>) -> Option<Mappings> {
        if let Some(domain) = self.defaults.get(account).filter(|domain| !domain.is_empty()) {
            return DOMAIN_SUBJECTS.iter().fold(mappings, |mappings, (suffix, inside)| {
                Mappings::with(mappings.as_ref(), inside, &format!("$JS.{domain}.API.{suffix}"))
                    .or(mappings)
            });
        }
        let added = self.added.read();
        let Some(added) = &*added else { return mappings };
        let is_system = account == added.system_account;
        let pairs = if is_system { &added.to_system } else { &added.to_others };
        pairs.iter().fold(mappings, |mappings, (source, destination)| {
            Mappings::with(mappings.as_ref(), source, destination).or(mappings)
        })
    }
}
