//! Permission templates of scoped signing keys, with placeholders for user-specific values.

use super::user::{SubjectLists, UserClaims, UserPermissions};
use ::sublist::subject::is_valid_subject;
use parser::compat::quote::quote;
use std::collections::btree_map::{BTreeMap, Entry};

/// The maximum number of subjects that one list may expand to.
const MAX_SUBJECTS: usize = 4096;
/// The maximum bytes of templates and values used to expand one list. The account controls both.
const MAX_BYTES: usize = 4 * 1024 * 1024;
/// The text that replaces a missing or unsuitable value of a placeholder. A subject cannot contain
/// a space, so the resulting subject is invalid.
const UNFIT: &str = " ";

/// The account values that fill the placeholders of a template, in addition to the user's own
/// claims.
#[derive(Clone, Copy, Debug)]
pub struct AccountSpec<'a> {
    /// The account's human-readable name.
    pub name: &'a str,
    /// The account's tags.
    pub tags: &'a [String],
}

/// The reason why a template cannot be filled in for a user.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TemplateError {
    /// A placeholder names an operation that does not exist.
    #[error("template operation in {}: {} is not defined", quote(.subject), quote(.operation))]
    UnknownOperation {
        /// The subject in the template.
        subject: String,
        /// The text of the placeholder.
        operation: String,
    },
    /// A denied subject needs a tag that is missing, so it would deny nothing.
    #[error("generated invalid subject {}: {} is not defined", quote(.subject), quote(.tag))]
    MissingTag {
        /// The subject in the template.
        subject: String,
        /// The name of the tag.
        tag: String,
    },
    /// A denied subject is invalid once it is filled in, so it would deny nothing.
    #[error("generated invalid subject")]
    InvalidDenial,
    /// A list would have too many subjects.
    #[error("template expansion exceeds limit: {MAX_SUBJECTS}")]
    TooManySubjects,
    /// A list would take too many bytes.
    #[error("template expansion exceeds limit: {MAX_BYTES} bytes")]
    TooLarge,
}

/// Fills the placeholders of a template for a user.
///
/// # Errors
/// An operation is unknown, a denial would deny nothing, or there would be too many subjects or
/// bytes.
pub fn expand(
    template: &UserPermissions,
    user: &UserClaims,
    account: AccountSpec<'_>,
) -> Result<UserPermissions, TemplateError> {
    let mut expanded = template.clone();
    let permissions = &mut expanded.permissions;
    for lists in [&mut permissions.subscribe, &mut permissions.publish] {
        expand_lists(lists, user, account)?;
    }
    Ok(expanded)
}

fn expand_lists(
    lists: &mut SubjectLists,
    user: &UserClaims,
    account: AccountSpec<'_>,
) -> Result<(), TemplateError> {
    let had_allow = lists.allow.as_ref().is_some_and(|allow| !allow.is_empty());
    if let Some(allow) = &mut lists.allow {
        *allow = expand_list(allow, false, user, account)?;
    }
    if let Some(deny) = &mut lists.deny {
        *deny = expand_list(deny, true, user, account)?;
    }

    // An empty allow list would allow everything. If the expansion has removed all entries, deny
    // everything instead.
    if had_allow && lists.allow.as_ref().is_none_or(Vec::is_empty) {
        let deny = lists.deny.get_or_insert_default();
        if !deny.iter().any(|subject| subject == ">") {
            deny.push(">".to_owned());
        }
    }
    Ok(())
}

/// Splits a text around its first placeholder: `{{`, at least one character other than `}`, and
/// `}}`. Returns the text before, within and after the braces.
fn split_placeholder(text: &str) -> Option<(&str, &str, &str)> {
    let mut rest = text;
    loop {
        let (_, opened) = rest.split_once("{{")?;
        let (inner, closed) = opened.split_once('}')?;
        if !inner.is_empty()
            && let Some(after) = closed.strip_prefix('}')
        {
            return Some((text.get(..text.len() - opened.len() - 2)?, inner, after));
        }
        rest = closed;
    }
}

/// The remaining part of [`MAX_BYTES`].
struct Budget(usize);

impl Budget {
    fn spend(&mut self, bytes: usize) -> Result<(), TemplateError> {
        self.0 = self.0.checked_sub(bytes).ok_or(TemplateError::TooLarge)?;
        Ok(())
    }
}

/// The values that an operation expands to.
enum Values {
    One(String),
    /// The name of a tag, and its values.
    Tag(String, Vec<String>),
}

fn values(
    subject: &str,
    placeholder: &str,
    user: &UserClaims,
    account: AccountSpec<'_>,
    budget: &mut Budget,
) -> Result<Values, TemplateError> {
    let operation = placeholder.trim();

    for (name, value) in [
        ("name()", user.base.name.as_str()),
        ("subject()", user.base.subject.as_str()),
        ("account-name()", account.name),
        ("account-subject()", user.issuer_account.as_str()),
    ] {
        if operation.eq_ignore_ascii_case(name) {
            return Ok(Values::One(value.to_owned()));
        }
    }

    for (prefix, tags) in [("tag(", user.tags.as_slice()), ("account-tag(", account.tags)] {
        let has_prefix =
            operation.get(..prefix.len()).is_some_and(|p| p.eq_ignore_ascii_case(prefix));
        if !has_prefix || !operation.ends_with(')') {
            continue;
        }
        // `strip_prefix` is case-sensitive. With `TAG(x)`, for example, the prefix stays part of
        // the name, which then matches no tag.
        let name = operation.strip_prefix(prefix).unwrap_or(operation);
        let name = name.strip_suffix(')').unwrap_or(name);
        let key = format!("{}:", name.to_lowercase());
        budget.spend(tags.len())?;
        let found = tags.iter().filter_map(|tag| tag.strip_prefix(&key).map(str::to_owned));
        return Ok(Values::Tag(name.to_owned(), found.collect()));
    }

    Err(TemplateError::UnknownOperation {
        subject: subject.to_owned(),
        operation: operation.to_owned(),
    })
}

fn expand_list(
    list: &[String],
    denies: bool,
    user: &UserClaims,
    account: AccountSpec<'_>,
) -> Result<Vec<String>, TemplateError> {
    if list.iter().all(|subject| split_placeholder(subject).is_none()) {
        return Ok(list.to_vec());
    }

    let mut budget = Budget(MAX_BYTES);
    let mut expanded = Vec::new();
    for subject in list {
        let variants = expand_subject(subject, denies, user, account, &mut budget)?;
        if expanded.len() + variants.len() > MAX_SUBJECTS {
            return Err(TemplateError::TooManySubjects);
        }
        for variant in variants {
            if is_valid_subject(variant.as_bytes()) {
                expanded.push(variant);
            } else if denies {
                return Err(TemplateError::InvalidDenial);
            }
        }
    }
    Ok(expanded)
}

/// Returns a text for each combination of values. A placeholder that is repeated has the same value
/// each time, and a value is never searched for placeholders.
fn expand_subject(
    subject: &str,
    denies: bool,
    user: &UserClaims,
    account: AccountSpec<'_>,
    budget: &mut Budget,
) -> Result<Vec<String>, TemplateError> {
    // For each placeholder: its values, and the number of combinations of these values with the
    // values of all earlier placeholders.
    let mut known: BTreeMap<&str, (Vec<String>, usize)> = BTreeMap::new();
    let mut parts = Vec::new();
    let mut count = 1_usize;
    let mut rest = subject;
    while let Some((before, placeholder, after)) = split_placeholder(rest) {
        parts.push((before, placeholder));
        rest = after;
        let Entry::Vacant(entry) = known.entry(placeholder) else { continue };

        let mut fillings = match values(subject, placeholder, user, account, budget)? {
            Values::One(value) => vec![value],
            Values::Tag(_, found) if !found.is_empty() => found,
            Values::Tag(tag, _) if denies => {
                return Err(TemplateError::MissingTag { subject: subject.to_owned(), tag });
            }
            Values::Tag(..) => vec![UNFIT.to_owned()],
        };
        count = count.saturating_mul(fillings.len());
        if count > MAX_SUBJECTS {
            return Err(TemplateError::TooManySubjects);
        }
        for value in &mut fillings {
            budget.spend(value.len())?;
            // A user named `*` must not get access to the subjects of all other users.
            if value.split('.').any(|token| matches!(token, "*" | ">")) {
                UNFIT.clone_into(value);
            }
        }
        entry.insert((fillings, count));
    }

    budget.spend(subject.len().saturating_mul(count))?;
    let mut variants = vec![String::new(); count];
    for (before, placeholder) in parts {
        let Some((fillings, combinations)) = known.get(placeholder) else { continue };
        for (run, value) in variants.chunks_mut(count / combinations).zip(fillings.iter().cycle()) {
            for variant in run {
                budget.spend(value.len())?;
                variant.push_str(before);
                variant.push_str(value);
            }
        }
    }
    Ok(variants.into_iter().map(|variant| variant + rest).collect())
}
