//! Exports and imports in account claims, and activations, which permit importing a private export.

use super::EncodeError;
use super::check::{self, Issues};
use super::overlaps::overlaps;
use super::{Base, ClaimsKind, DecodeError, encode_as, tags};
use crate::format::is_default;
use crate::nkey::{self, KeyType};
use nkeys::KeyPair;
use parser::compat::json_read::{Json, JsonError, Object};
use parser::compat::quote::quote;
use serde::{Serialize, Serializer};
use std::collections::{BTreeMap, BTreeSet};

/// The kind of an export, import or activation: stream or service.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum ExportKind {
    /// The claims name no type.
    #[default]
    Unknown,
    /// A stream.
    Stream,
    /// A service.
    Service,
}

impl ExportKind {
    fn read(object: &Object<'_>, field: &str) -> Result<ExportKind, DecodeError> {
        let Some(member) = object.member(field) else { return Ok(ExportKind::Unknown) };
        let text = member.text().unwrap_or_default();
        match text.as_str() {
            "stream" => Ok(ExportKind::Stream),
            "service" => Ok(ExportKind::Service),
            _ => Err(DecodeError::ExportKind(text)),
        }
    }

    /// The name of the type in a JWT.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            ExportKind::Unknown => "unknown",
            ExportKind::Stream => "stream",
            ExportKind::Service => "service",
        }
    }
}

/// Where measurements of a service go.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Latency {
    /// The percentage of requests that are measured. With 0, only the requests whose headers ask
    /// for a measurement are measured.
    #[serde(serialize_with = "sampling")]
    pub sampling: i64,
    /// The subject of the measurements.
    pub results: String,
}

#[expect(clippy::trivially_copy_pass_by_ref)] // Serde requires this signature.
fn sampling<S: Serializer>(percent: &i64, serializer: S) -> Result<S::Ok, S::Error> {
    match percent {
        0 => serializer.serialize_str("headers"),
        percent => serializer.serialize_i64(*percent),
    }
}

/// A stream or service that other accounts may import.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Export {
    /// The claims have `null` instead of this export, which is an error.
    #[serde(skip)]
    pub is_null: bool,
    /// A human-readable name.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub name: String,
    /// The subject.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub subject: String,
    /// Whether a stream or a service is exported.
    #[serde(rename = "type", skip_serializing_if = "is_default")]
    pub share: ExportKind,
    /// An activation is needed.
    #[serde(rename = "token_req", skip_serializing_if = "std::ops::Not::not")]
    pub token_required: bool,
    /// Revoked activations: the importing account or `*`, and the revocation time in seconds since
    /// the epoch.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub revocations: BTreeMap<String, i64>,
    /// `Singleton`, `Stream` or `Chunked`; empty means `Singleton`.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub response_type: String,
    /// The response threshold of a service, in nanoseconds.
    #[serde(skip_serializing_if = "is_default")]
    pub response_threshold: i64,
    /// The latency tracking of a service.
    #[serde(rename = "service_latency", skip_serializing_if = "Option::is_none")]
    pub latency: Option<Latency>,
    /// Token of the subject that must be the importing account, counted from 1.
    #[serde(skip_serializing_if = "is_default")]
    pub account_token_position: i64,
    /// Used only by tools.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub advertise: bool,
    /// Message traces continue into this account.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub allow_trace: bool,
    /// A description, for display.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub description: String,
    /// A link to more information.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub info_url: String,
}

impl Export {
    pub(super) fn read(value: Json<'_>) -> Result<Export, DecodeError> {
        let object = Object::of(value, "Export")?;
        let latency = object.optional("service_latency", |latency| {
            let by_headers = latency
                .value("sampling")
                .and_then(Json::text)
                .is_some_and(|text| text.eq_ignore_ascii_case("headers"));
            let sampling = if by_headers { 0 } else { latency.integer("sampling")? };
            Ok(Latency { sampling, results: latency.text("results")? })
        })?;

        let position = object.integer("account_token_position")?;
        if position < 0 {
            let found = format!("number {position}");
            return Err(
                JsonError::wrong_type(&found, "Export.account_token_position", "uint").into()
            );
        }

        Ok(Export {
            is_null: value.is_null(),
            name: object.text("name")?,
            subject: object.text("subject")?,
            share: ExportKind::read(&object, "type")?,
            token_required: object.boolean("token_req")?,
            revocations: object.numbers("revocations")?,
            response_type: object.text("response_type")?,
            response_threshold: object.integer("response_threshold")?,
            latency,
            account_token_position: position,
            advertise: object.boolean("advertise")?,
            allow_trace: object.boolean("allow_trace")?,
            description: object.text("description")?,
            info_url: object.text("info_url")?,
        })
    }

    fn validate(&self, issues: &mut Issues) {
        if self.is_null {
            return issues.error("null export is not allowed");
        }

        let service = self.share == ExportKind::Service;
        let response = quote(&self.response_type);
        match self.share {
            ExportKind::Unknown => issues.error("invalid export type: \"unknown\""),
            ExportKind::Service => {
                if !matches!(self.response_type.as_str(), "" | "Singleton" | "Stream" | "Chunked") {
                    issues.error(format!("invalid response type for service: {response}"));
                }
            }
            ExportKind::Stream => {
                if !self.response_type.is_empty() {
                    issues.error(format!("invalid response type for stream: {response}"));
                }
                if self.allow_trace {
                    issues.error("AllowTrace only valid for service export");
                }
            }
        }

        if let Some(latency) = &self.latency {
            if !service {
                issues.error("latency tracking only permitted for services");
            }
            if !(0..=100).contains(&latency.sampling) {
                issues.error("sampling percentage needs to be between 1-100");
            }
            check::subject(&latency.results, issues);
            if check::has_wildcards(&latency.results) {
                issues.error("results subject can not contain wildcards");
            }
        }

        if self.response_threshold < 0 {
            issues.error("negative response threshold is invalid");
        }
        if self.response_threshold > 0 && !service {
            issues.error("response threshold only valid for services");
        }

        check::subject(&self.subject, issues);
        self.validate_position(issues);
        check::info(&self.description, &self.info_url, issues);
    }

    fn validate_position(&self, issues: &mut Issues) {
        let position = self.account_token_position;
        let subject = &self.subject;
        if position <= 0 {
            return;
        }
        if !check::has_wildcards(subject) {
            return issues.error(format!(
                "Account Token Position can only be used with wildcard subjects: {subject}"
            ));
        }
        let index = usize::try_from(position - 1).unwrap_or(usize::MAX);
        match subject.split('.').nth(index) {
            None => issues.error(format!(
                "Account Token Position {position} exceeds length of subject '{subject}'"
            )),
            Some("*") => {}
            Some(token) => issues.error(format!(
                "Account Token Position {position} matches '{token}' but must match a * in: {subject}"
            )),
        }
    }
}

pub(super) fn validate_exports(exports: &[Export], issues: &mut Issues) {
    for export in exports {
        export.validate(issues);
    }
    for (kind, service) in [(ExportKind::Service, true), (ExportKind::Stream, false)] {
        let of_kind =
            exports.iter().filter(|e| !e.is_null && (e.share == ExportKind::Service) == service);
        let subjects: Vec<&str> = of_kind.map(|e| e.subject.as_str()).collect();

        let mut reported: BTreeMap<&str, &str> = BTreeMap::new();
        let Ok(pairs) = overlaps(&subjects) else {
            issues.error(format!("{} export subjects overlap in too many ways", kind.name()));
            continue;
        };
        for (inner, outer) in pairs {
            if let (Some(inner), Some(outer)) = (subjects.get(inner), subjects.get(outer)) {
                reported.entry(outer).or_insert(inner);
            }
        }

        for (outer, inner) in reported {
            let kind = kind.name();
            let (outer, inner) = (quote(outer), quote(inner));
            issues.error(format!("{kind} export subject {outer} already exports {inner}"));
        }
    }
}

/// A stream or service that is imported from another account.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Import {
    /// The claims have `null` instead of this import, which is an error.
    #[serde(skip)]
    pub is_null: bool,
    /// A human-readable name.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub name: String,
    /// The subject in the exporting account. For a service import with the old field `to`, this is
    /// instead the subject in the importing account.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub subject: String,
    /// The exporting account.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub account: String,
    /// The activation token, which permits importing a private export.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub token: String,
    /// The old form of `local_subject`.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub to: String,
    /// The subject in the importing account.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub local_subject: String,
    /// Whether a stream or a service is imported.
    #[serde(rename = "type", skip_serializing_if = "is_default")]
    pub share: ExportKind,
    /// Share the requester's connection details with the service.
    #[serde(rename = "share", skip_serializing_if = "std::ops::Not::not")]
    pub share_connection: bool,
    /// Message traces follow the stream into the importing account.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub allow_trace: bool,
}

impl Import {
    pub(super) fn read(value: Json<'_>) -> Result<Import, DecodeError> {
        let object = Object::of(value, "Import")?;
        Ok(Import {
            is_null: value.is_null(),
            name: object.text("name")?,
            subject: object.text("subject")?,
            account: object.text("account")?,
            token: object.text("token")?,
            to: object.text("to")?,
            local_subject: object.text("local_subject")?,
            share: ExportKind::read(&object, "type")?,
            share_connection: object.boolean("share")?,
            allow_trace: object.boolean("allow_trace")?,
        })
    }

    /// Validates this import in the claims of the account `importer`, and adds any problems to
    /// `issues`.
    pub fn validate(&self, importer: &str, issues: &mut Issues) {
        if self.is_null {
            return issues.error("null import is not allowed");
        }

        let service = self.share == ExportKind::Service;
        let subject = quote(&self.subject);
        if self.share == ExportKind::Unknown {
            issues.error("invalid import type: \"unknown\"");
        }
        if service && self.allow_trace {
            issues.error("AllowTrace only valid for stream import");
        }
        if self.account.is_empty() {
            issues.error("account to import from is not specified");
        }
        if !self.to.is_empty() {
            issues.warn("the field to has been deprecated (use LocalSubject instead)");
        }

        check::subject(&self.subject, issues);
        if !self.local_subject.is_empty() {
            validate_renaming(&self.local_subject, &self.subject, issues);
            if !self.to.is_empty() {
                issues.error("Local Subject replaces To");
            }
        }
        if self.share_connection && !service {
            issues.error(format!(
                "sharing information (for latency tracking) is only valid for services: {subject}"
            ));
        }

        if self.token.is_empty() {
            return;
        }
        let Ok(activation) = super::decode_activation(&self.token) else {
            return issues.error(format!("import {subject} contains an invalid activation token"));
        };

        if activation.base.issuer != self.account && activation.issuer_account != self.account {
            issues.error(format!("activation token doesn't match account for import {subject}"));
        }
        if activation.base.subject != importer {
            issues.error(format!(
                "activation token doesn't match account it is being included in, {subject}"
            ));
        }
        if activation.share != self.share {
            issues.error(format!(
                "mismatch between token import type {} and type of import {}",
                activation.share.name(),
                self.share.name()
            ));
        }

        activation.validate_without_times(issues);
        let imported = if service && !self.to.is_empty() { &self.to } else { &self.subject };
        if !check::is_contained_in(imported, &activation.subject) {
            issues.error(format!(
                "activation token import subject {} doesn't match import {subject}",
                quote(&activation.subject)
            ));
        }
    }

    /// The subject in the importing account, with `*` for each `$N`, for finding overlaps.
    fn local_pattern(&self) -> String {
        if !self.to.is_empty() {
            return self.to.clone();
        }
        if self.local_subject.is_empty() {
            return self.subject.clone();
        }
        let reference = |token: &str| token.strip_prefix('$').is_some_and(is_number);
        let tokens: Vec<&str> =
            self.local_subject.split('.').map(|t| if reference(t) { "*" } else { t }).collect();
        tokens.join(".")
    }
}

fn is_number(text: &str) -> bool {
    text.parse::<i64>().is_ok()
}

fn validate_renaming(here: &str, there: &str, issues: &mut Issues) {
    check::subject(here, issues);
    if there.is_empty() {
        issues.error("subject cannot be empty");
    }
    if here.contains(' ') {
        issues.error(format!("subject {} cannot have spaces", quote(here)));
    }
    let open = |subject: &str| subject == ">" || subject.ends_with(".>");
    if open(here) != open(there) {
        issues.error("both, renaming subject and subject, need to end or not end in >");
    }

    let wildcards = there.split('.').filter(|token| *token == "*").count();
    let mut references = 0;
    for token in here.split('.') {
        if token == "*" {
            references += 1;
        }
        if let Some(Ok(index)) = token.strip_prefix('$').map(str::parse::<i64>) {
            if usize::try_from(index).is_ok_and(|index| index > wildcards) {
                let (here, there) = (quote(here), quote(there));
                issues.error(format!(
                    "Reference ${index} in {here} reference * in {there} that do not exist"
                ));
            } else {
                references += 1;
            }
        }
    }

    if references != wildcards {
        issues.error("subject does not contain enough * or reference wildcards $[0-9]");
    }
}

pub(super) fn validate_imports(imports: &[Import], importer: &str, issues: &mut Issues) {
    let mut overlapping = overlapping_imports(imports, issues);
    for (index, import) in imports.iter().enumerate() {
        let others = overlapping.remove(&index).unwrap_or_default();
        let here = if others.is_empty() { String::new() } else { import.local_pattern() };
        for other in &others {
            issues.error(format!(
                "overlapping subject namespace for {} and {} in same account {}",
                quote(&here),
                quote(other),
                quote(&import.account)
            ));
        }
        if others.contains(&here) {
            issues.error(format!(
                "overlapping subject namespace for {} in account {}",
                quote(&here),
                quote(&import.account)
            ));
        }
        import.validate(importer, issues);
    }
}

/// Finds the service imports that overlap earlier imports from the same account. Maps the index of
/// each such import to the subjects of the earlier imports.
fn overlapping_imports(imports: &[Import], issues: &mut Issues) -> BTreeMap<usize, Vec<String>> {
    let mut by_account: BTreeMap<&str, Vec<(usize, String)>> = BTreeMap::new();
    for (index, import) in
        imports.iter().enumerate().filter(|(_, i)| i.share == ExportKind::Service)
    {
        by_account.entry(&import.account).or_default().push((index, import.local_pattern()));
    }

    let mut overlapping: BTreeMap<usize, Vec<String>> = BTreeMap::new();
    for (account, services) in by_account {
        let subjects: Vec<&str> = services.iter().map(|(_, here)| here.as_str()).collect();
        let Ok(pairs) = overlaps(&subjects) else {
            let account = quote(account);
            issues.error(format!("subjects imported from {account} overlap in too many ways"));
            continue;
        };

        let ordered = pairs.into_iter().map(|(one, other)| (one.max(other), one.min(other)));
        let pairs: BTreeSet<(usize, usize)> = ordered.collect();
        for (later, former) in pairs {
            if let (Some((index, _)), Some((_, here))) = (services.get(later), services.get(former))
            {
                overlapping.entry(*index).or_default().push(here.clone());
            }
        }
    }
    overlapping
}

/// The permission to import something.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct ActivationClaims {
    /// The claims that all tokens have. The subject is the importing account.
    #[serde(skip)]
    pub base: Base,
    /// The subject that may be imported.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub subject: String,
    /// Whether the subject is a stream or a service.
    #[serde(rename = "kind", skip_serializing_if = "is_default")]
    pub share: ExportKind,
    /// The exporting account, if one of its signing keys issued the token.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub issuer_account: String,
    /// Tags.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub tags: Vec<String>,
}

impl ActivationClaims {
    pub(super) fn read(claims: &Object<'_>, version: i64) -> Result<ActivationClaims, DecodeError> {
        let nats = claims.object("nats")?;
        let is_version_1 = version == 1;
        let with_issuer = if is_version_1 { claims } else { &nats };
        Ok(ActivationClaims {
            base: Base::read(claims)?,
            subject: nats.text("subject")?,
            share: ExportKind::read(&nats, if is_version_1 { "type" } else { "kind" })?,
            issuer_account: with_issuer.text("issuer_account")?,
            tags: tags(claims, &nats, version)?,
        })
    }

    fn validate_without_times(&self, issues: &mut Issues) {
        if self.share == ExportKind::Unknown {
            issues.error("invalid import type: \"unknown\"");
        }
        check::subject(&self.subject, issues);
        if !self.issuer_account.is_empty()
            && !nkey::is_public(KeyType::Account, &self.issuer_account)
        {
            issues.error("account_id is not an account public key");
        }
    }

    /// Returns the validation issues of the claims at `now` (seconds since the epoch).
    #[must_use]
    pub fn validate(&self, now: i64) -> Issues {
        let mut issues = Issues::default();
        self.base.check_times(now, &mut issues);
        self.validate_without_times(&mut issues);
        issues
    }

    /// Signs the claims.
    ///
    /// # Errors
    /// The subject is not an account key, or the key cannot sign.
    pub fn encode(&self, key: &KeyPair, now: i64) -> Result<String, EncodeError> {
        if !nkey::is_public(KeyType::Account, &self.base.subject) {
            return Err(EncodeError::WrongSubject("an account"));
        }
        encode_as(&self.base, self, ClaimsKind::Activation, key, now)
    }
}
