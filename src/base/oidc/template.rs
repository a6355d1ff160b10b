//! Permissions with placeholders for claims, such as `orders.{{tenant}}.>`.
//!
//! Users often choose the values of their claims, so a value may never form more than one token of
//! a subject. A missing or unsuitable value always results in less access, never in more.

use super::token::Claims;
use crate::config::options::auth::{Permissions, SubjectPermission};

/// The maximum number of subjects that one list may expand to.
const MAX_SUBJECTS: usize = 1024;
/// The maximum number of bytes that one text may expand to.
const MAX_BYTES: usize = 1024 * 1024;

/// A text with its placeholders filled in.
pub struct Expansion {
    /// The texts, one for each combination of usable values.
    pub texts: Vec<String>,
    /// No claim was missing, and all values were suitable.
    pub is_complete: bool,
}

/// The reason why a template cannot be filled in with a token's claims.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TemplateError {
    /// This denied subject needs a claim that is missing or unsuitable.
    #[error("its claims do not fill in the denial {0}")]
    IncompleteDenial(String),
    /// A list would have too many subjects.
    #[error("its claims make more than {MAX_SUBJECTS} subjects")]
    TooManySubjects,
    /// A text would expand to too many bytes.
    #[error("its claims make more than {MAX_BYTES} bytes of subjects")]
    TooLarge,
}

/// Whether every `{{` of a text begins a placeholder with a name.
pub(crate) fn is_well_formed(text: &str) -> bool {
    let is_placeholder = |rest: &str| {
        rest.split_once("}}").is_some_and(|(name, after)| !name.is_empty() && !after.contains("}}"))
    };
    let mut parts = text.split("{{");
    parts.next().is_some_and(|first| !first.contains("}}")) && parts.all(is_placeholder)
}

/// Fills in the placeholders of a text.
///
/// # Errors
/// There would be too many results, or too many bytes.
pub fn expand(template: &str, claims: &Claims) -> Result<Expansion, TemplateError> {
    let mut expansion = Expansion { texts: vec![String::new()], is_complete: true };
    let mut rest = template;
    while let Some((before, after)) = rest.split_once("{{")
        && let Some((name, after)) = after.split_once("}}")
    {
        let is_first = before.is_empty() && rest.len() == template.len();
        let mut values = claims.values(name);
        let count = values.len();
        values.retain(|value| is_fit(value, is_first));
        expansion.is_complete &= count > 0 && values.len() == count;
        if expansion.texts.len().saturating_mul(values.len()) > MAX_SUBJECTS {
            return Err(TemplateError::TooManySubjects);
        }
        let starts: usize = expansion.texts.iter().map(|text| text.len() + before.len()).sum();
        let ends: usize = values.iter().map(String::len).sum();
        if starts * values.len() + ends * expansion.texts.len() > MAX_BYTES {
            return Err(TemplateError::TooLarge);
        }
        let filled = expansion
            .texts
            .iter()
            .flat_map(|text| values.iter().map(move |value| format!("{text}{before}{value}")));
        expansion.texts = filled.collect();
        rest = after;
    }

    for text in &mut expansion.texts {
        text.push_str(rest);
    }
    Ok(expansion)
}

/// Returns whether a value may be inserted into a subject. At the start of a subject, `$` and `_`
/// would give access to system subjects and inboxes.
fn is_fit(value: &str, is_first: bool) -> bool {
    let splits = |c: char| matches!(c, '.' | '*' | '>') || c.is_whitespace() || c.is_control();
    !(value.is_empty() || value.contains(splits) || (is_first && value.starts_with(['$', '_'])))
}

/// The permissions of the user with these claims.
///
/// # Errors
/// A denial cannot be filled in, or there would be too many subjects.
pub fn permissions(template: &Permissions, claims: &Claims) -> Result<Permissions, TemplateError> {
    let of = |lists: &Option<SubjectPermission>| lists.as_ref().map(|l| lists_of(l, claims));
    Ok(Permissions {
        publish: of(&template.publish).transpose()?,
        subscribe: of(&template.subscribe).transpose()?.map(|mut lists| {
            // An empty allow list for subscribing would allow all subjects, so deny all subjects
            // explicitly.
            if lists.allow.as_ref().is_some_and(Vec::is_empty) {
                lists.deny.push(">".to_owned());
            }
            lists
        }),
        responses: template.responses,
    })
}

fn lists_of(
    template: &SubjectPermission,
    claims: &Claims,
) -> Result<SubjectPermission, TemplateError> {
    let list = |templates: &[String], is_denial: bool| {
        let mut subjects = Vec::new();
        for template in templates {
            let Expansion { texts, is_complete } = expand(template, claims)?;
            if is_denial && !is_complete {
                return Err(TemplateError::IncompleteDenial(template.clone()));
            }
            subjects.extend(texts);
            if subjects.len() > MAX_SUBJECTS.max(templates.len()) {
                return Err(TemplateError::TooManySubjects);
            }
        }
        Ok(subjects)
    };
    let allow = template.allow.as_deref().map(|allow| list(allow, false)).transpose()?;
    Ok(SubjectPermission { allow, deny: list(&template.deny, true)? })
}
