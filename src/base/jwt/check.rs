//! The issues that validating claims can find.

use parser::compat::quote::quote;

/// The severity of an issue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum IssueLevel {
    /// The claims cannot be used.
    Blocking,
    /// The claims cannot be used at this time.
    Time,
    /// The claims can be used.
    Warning,
}

/// A problem that validation found in claims.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Issue {
    /// The message.
    pub text: String,
    /// The severity.
    pub level: IssueLevel,
}

/// All problems that validation found in claims.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Issues(Vec<Issue>);

impl Issues {
    /// Records an issue that makes the claims unusable.
    pub fn error(&mut self, text: impl Into<String>) {
        self.0.push(Issue { text: text.into(), level: IssueLevel::Blocking });
    }

    /// Records an issue that makes the claims unusable at this time.
    pub fn time(&mut self, text: impl Into<String>) {
        self.0.push(Issue { text: text.into(), level: IssueLevel::Time });
    }

    /// Records an issue that leaves the claims usable.
    pub fn warn(&mut self, text: impl Into<String>) {
        self.0.push(Issue { text: text.into(), level: IssueLevel::Warning });
    }

    /// Returns whether the claims are unusable. Time issues count only if `with_time` is set.
    #[must_use]
    pub fn blocking(&self, with_time: bool) -> bool {
        self.0.iter().any(|issue| {
            issue.level == IssueLevel::Blocking || (with_time && issue.level == IssueLevel::Time)
        })
    }

    /// Returns whether no issue was found.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The issues, in the order in which they were found.
    pub fn iter(&self) -> impl Iterator<Item = &Issue> {
        self.0.iter()
    }

    /// The texts of the blocking issues.
    #[must_use]
    pub fn errors(&self) -> Vec<String> {
        let blocking = self.0.iter().filter(|issue| issue.level == IssueLevel::Blocking);
        blocking.map(|issue| issue.text.clone()).collect()
    }
}

/// Checks a subject.
pub(super) fn subject(text: &str, issues: &mut Issues) {
    if text.is_empty() {
        return issues.error("subject cannot be empty");
    }
    if text.contains(' ') {
        issues.error(format!("subject {} cannot have spaces", quote(text)));
    }
    if text.starts_with('.') || text.ends_with('.') {
        issues.error(format!("subject {} cannot start or end with a `.`", quote(text)));
    }
    if text.contains("..") {
        issues.error(format!("subject {} cannot contain consecutive `.`", quote(text)));
    }
}

/// Whether a subject has wildcards.
pub(super) fn has_wildcards(text: &str) -> bool {
    text.split('.').any(|token| token == "*") || text == ">" || text.ends_with(".>")
}

/// Returns whether a subject is contained in another subject, token by token. Here a `*` contains a
/// `>`, so use this function only to check that claims are well-formed. Access checks must use
/// `is_subset_match`.
pub(super) fn is_contained_in(text: &str, other: &str) -> bool {
    let own: Vec<&str> = text.split('.').collect();
    let others: Vec<&str> = other.split('.').collect();
    if own.len() < others.len() || (own.len() > others.len() && others.last() != Some(&">")) {
        return false;
    }
    for (at, (token, other)) in own.iter().zip(&others).enumerate() {
        if at + 1 == others.len() && *other == ">" {
            return true;
        }
        if other != token && *other != "*" {
            return false;
        }
    }
    true
}

/// `description` and `info_url`.
pub(super) fn info(description: &str, url: &str, issues: &mut Issues) {
    const MAX_BYTES: usize = 8 * 1024;
    if description.len() > MAX_BYTES {
        issues.error("Description is too long");
    }
    if url.is_empty() {
        return;
    }
    if url.len() > MAX_BYTES {
        issues.error("Info URL is too long");
    }
    match crate::config::url::Url::parse(url) {
        Ok(parsed) if !parsed.scheme.is_empty() && !parsed.hostname().is_empty() => {}
        Ok(_) => issues.error("error parsing info url: no hostname or scheme"),
        Err(error) => issues.error(format!("error parsing info url: {error}")),
    }
}
