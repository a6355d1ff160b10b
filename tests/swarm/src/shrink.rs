//! Reduces a failing program.

use crate::Program;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

/// Fields whose removal would turn a step into a different kind of step.
const ESSENTIAL: [&str; 9] =
    ["servers", "seed", "lockstep", "kind", "on", "subject", "name", "consumer", "stream"];
/// Numbers that are worth halving.
const AMOUNTS: [&str; 2] = ["count", "millis"];

/// Removes steps, then settings, for as long as `still_fails` holds. Calls `still_fails` at most
/// `attempts` times.
pub fn shrink(
    mut program: Program,
    mut attempts: usize,
    mut still_fails: impl FnMut(&Program) -> bool,
) -> Program {
    let mut accept = |program: &mut Program, candidate: Program| {
        let is_accepted = attempts > 0 && candidate != *program && {
            attempts -= 1;
            still_fails(&candidate)
        };
        if is_accepted {
            *program = candidate;
        }
        is_accepted
    };

    loop {
        let before = program.clone();
        remove_steps(&mut program, &mut accept);

        while simpler(&program.setup).into_iter().any(|setup| {
            let candidate = Program { setup, ..program.clone() };
            accept(&mut program, candidate)
        }) {}
        for index in 0..program.steps.len() {
            while simpler(&program.steps[index]).into_iter().any(|step| {
                let mut candidate = program.clone();
                candidate.steps[index] = step;
                accept(&mut program, candidate)
            }) {}
        }

        if program == before {
            return program;
        }
    }
}

/// Tries to remove ever shorter runs of steps, the last run first.
fn remove_steps(program: &mut Program, accept: &mut impl FnMut(&mut Program, Program) -> bool) {
    let mut length = program.steps.len() / 2;
    while length > 0 {
        let mut end = program.steps.len();
        while end > 0 {
            let start = end.saturating_sub(length);
            let mut candidate = program.clone();
            candidate.steps.drain(start..end);
            accept(program, candidate);
            end = start;
        }
        length /= 2;
    }
}

/// Returns the valid variants of `original` in which one field or element is removed, or one amount
/// is halved.
fn simpler<T: Serialize + DeserializeOwned>(original: &T) -> Vec<T> {
    let variants = simpler_json(&json!(original)).into_iter();
    variants.filter_map(|value| serde_json::from_value(value).ok()).collect()
}

fn simpler_json(value: &Value) -> Vec<Value> {
    let mut variants = Vec::new();
    if let Some(elements) = value.as_array().filter(|elements| elements.len() > 1) {
        for index in 0..elements.len() {
            variants.push([&elements[..index], &elements[index + 1..]].concat().into());
        }
    }

    let Some(fields) = value.as_object() else { return variants };
    for (name, field) in fields {
        if ESSENTIAL.contains(&name.as_str()) && !field.is_object() {
            continue;
        }
        let mut without = fields.clone();
        without.remove(name);
        variants.push(without.into());

        let mut replacements = simpler_json(field);
        if AMOUNTS.contains(&name.as_str()) {
            replacements.extend(field.as_u64().map(|amount| json!(amount / 2)));
        }
        for replacement in replacements {
            let mut changed = fields.clone();
            changed.insert(name.clone(), replacement);
            variants.push(changed.into());
        }
    }
    variants
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shrinking_keeps_only_the_steps_and_settings_needed_for_the_failure() {
        let program = r#"
            setup servers=3 encrypted=true
            stream name="A" config={"max_msgs":5,"storage":"memory"}
            publish subject="A.x" count=40
            check
            wait millis=800
        "#;
        let fails = |program: &Program| {
            let text = program.to_string();
            text.contains("memory") && ["=800", "=400", "=200"].iter().any(|it| text.contains(it))
        };
        assert_eq!(
            shrink(program.parse().expect("a program"), 100, fails).to_string(),
            "setup servers=3\nstream name=\"A\" config={\"storage\":\"memory\"}\nwait millis=200\n"
        );
    }
}
