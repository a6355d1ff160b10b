//! The subject mappings of an account (spec 03 §15.1).

use crate::base::config::options::account::Mapping;
use crate::base::config::text::quote;
use ::sublist::transform::{MapDestination, SubjectMapping, SubjectMappings};
use parking_lot::RwLock;

pub use ::sublist::transform::Mapped;

/// Mappings as one server applies them.
#[derive(Clone, Debug)]
pub struct Mappings {
    list: SubjectMappings,
    /// The name of this server's cluster, empty without one.
    cluster: String,
}

impl Mappings {
    /// From the configuration, which has been checked; `None` without mappings.
    ///
    /// # Errors
    /// The text to print where one cannot be made after all.
    pub fn new(configured: &[Mapping], cluster: &str) -> Result<Option<Mappings>, String> {
        if configured.is_empty() {
            return Ok(None);
        }
        let mut list = SubjectMappings::default();
        for mapping in configured {
            let made = mapping.resolve().map_err(|e| {
                format!("Error adding mapping for {} : {e}", quote(&mapping.source))
            })?;
            list.insert(made);
        }
        Ok(Some(Mappings { list, cluster: cluster.to_owned() }))
    }

    /// The mappings, in order.
    pub fn iter(&self) -> impl Iterator<Item = &SubjectMapping> {
        self.list.iter()
    }

    /// The same mappings with one more, unless there is one of that source already; `None` where
    /// it cannot be made.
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

    /// Appends to `out` what a subject is mapped to.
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
struct Added {
    system_account: String,
    to_system: Pairs,
    to_others: Pairs,
}

/// For some accounts, the source and the destination of one more mapping.
pub type DefaultDomains = std::collections::BTreeMap<String, (String, String)>;

/// The mappings that JetStream's domain adds to every account (spec 07a §A1.6, spec 10b §9).
/// They stay when the configured ones change.
#[derive(Debug, Default)]
pub struct DomainMappings {
    added: RwLock<Option<Added>>,
    /// By account: the mapping to its `default_js_domain`.
    defaults: RwLock<DefaultDomains>,
}

impl DomainMappings {
    /// Adds these to the mappings that are set from now on.
    pub fn set(&self, system_account: String, to_system: Pairs, to_others: Pairs) {
        *self.added.write() = Some(Added { system_account, to_system, to_others });
    }

    /// Adds one mapping to each of these accounts from now on.
    pub fn set_defaults(&self, defaults: DefaultDomains) {
        *self.defaults.write() = defaults;
    }

    /// The mappings of an account with those that are added; configured ones come first.
    pub fn complete(&self, account: &str, mappings: Option<Mappings>) -> Option<Mappings> {
        let mappings = match self.defaults.read().get(account) {
            Some((source, destination)) => {
                Mappings::with(mappings.as_ref(), source, destination).or(mappings)
            }
            None => mappings,
        };
        let added = self.added.read();
        let Some(added) = &*added else { return mappings };
        let is_system = account == added.system_account;
        let pairs = if is_system { &added.to_system } else { &added.to_others };
        pairs.iter().fold(mappings, |mappings, (source, destination)| {
            Mappings::with(mappings.as_ref(), source, destination).or(mappings)
        })
    }
}
