//! Checks on JSON documents. Blanks separate the checks; quote with `'…'` to put a blank inside a
//! check.
//!
//! The steps of a path are separated by `.`. The step `*` selects all members, and `[key:value]`
//! selects the members that have this value. The checks `path=text`, `path~part`, `path!absent`,
//! `path>number` and `path<number` must hold for every selected value, and the path must select at
//! least one value. `path#2` checks the number of selected values, and `path` alone checks that
//! there is at least one.

use serde_json::Value;

/// Returns the values that a path selects.
pub fn select<'a>(document: &'a Value, path: &str) -> Vec<&'a Value> {
    let mut found = vec![document];
    for step in path.split('.').filter(|step| !step.is_empty()) {
        let filter =
            step.strip_prefix('[').and_then(|step| step.strip_suffix(']')?.split_once(':'));
        let members = |value: &'a Value| -> Vec<&'a Value> {
            let all: Vec<&Value> = match value {
                Value::Array(list) => list.iter().collect(),
                Value::Object(object) => object.values().collect(),
                _ => Vec::new(),
            };
            match (step, filter, step.parse::<usize>()) {
                ("*", ..) => all,
                (_, Some((key, is)), _) => {
                    all.into_iter().filter(|v| text(&v[key]) == is).collect()
                }
                (.., Ok(index)) => value.get(index).into_iter().collect(),
                _ => value.get(step).into_iter().collect(),
            }
        };
        found = found.into_iter().flat_map(members).filter(|value| !value.is_null()).collect();
    }
    found
}

/// Returns a value as text; a missing value gives an empty text.
pub fn text(value: &Value) -> String {
    match value {
        Value::String(text) => text.clone(),
        Value::Null => String::new(),
        other => other.to_string(),
    }
}

/// Returns the first check that fails, with what was found.
pub fn check(document: &Value, checks: &str) -> Result<(), String> {
    let parts = checks.split('\'').enumerate();
    let joined: String =
        parts.map(|(at, part)| part.replace(' ', if at % 2 == 1 { " " } else { "\n" })).collect();
    for check in joined.lines().filter(|check| !check.is_empty()) {
        let at = check.find(['=', '~', '!', '>', '<', '#']).unwrap_or(check.len());
        let (path, wanted) = (&check[..at], check.get(at + 1..).unwrap_or_default());
        let found = select(document, path);
        let all = |holds: &dyn Fn(&Value) -> bool| {
            !found.is_empty() && found.iter().all(|value| holds(value))
        };
        let holds = match check.get(at..=at) {
            Some("=") => all(&|value| text(value) == wanted),
            Some("~") => all(&|value| text(value).contains(wanted)),
            Some("!") => all(&|value| !text(value).contains(wanted)),
            Some("<") => {
                all(&|value| value.as_f64().is_some_and(|n| Some(n) < wanted.parse().ok()))
            }
            Some(">") => all(&|value| value.as_f64() > wanted.parse().ok()),
            Some(_) => found.len().to_string() == wanted,
            None => !found.is_empty(),
        };
        if !holds {
            let found: Vec<String> = found.into_iter().map(text).collect();
            return Err(format!("{check} does not hold: {found:?} in {:.600}", text(document)));
        }
    }
    Ok(())
}
