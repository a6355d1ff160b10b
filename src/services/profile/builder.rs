//! Builds a pprof profile: its string table, locations and functions.

use pprof::protos::{Function, Label, Line, Location, Profile, Sample, ValueType};
use std::collections::HashMap;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// A profile under construction.
pub struct ProfileBuilder {
    profile: Profile,
    texts: HashMap<String, i64>,
    functions: HashMap<(i64, i64), u64>,
    /// The location ids of named pseudo-functions and of this program's instructions.
    locations: HashMap<Place, u64>,
}

#[derive(PartialEq, Eq, Hash)]
enum Place {
    Function(u64),
    Instruction(usize),
}

impl Default for ProfileBuilder {
    fn default() -> ProfileBuilder {
        let mut builder = ProfileBuilder {
            profile: Profile::default(),
            texts: HashMap::new(),
            functions: HashMap::new(),
            locations: HashMap::new(),
        };
        // The first text is always the empty one.
        builder.index("");
        builder
    }
}

impl ProfileBuilder {
    fn index(&mut self, text: &str) -> i64 {
        if let Some(known) = self.texts.get(text) {
            return *known;
        }
        let at = i64::try_from(self.profile.string_table.len()).unwrap_or(0);
        self.profile.string_table.push(text.to_owned());
        self.texts.insert(text.to_owned(), at);
        at
    }

    /// Adds a comment.
    pub fn comment(&mut self, text: &str) {
        let at = self.index(text);
        self.profile.comment.push(at);
    }

    /// Declares the type and unit of each value of a sample.
    pub fn types(&mut self, types: &[(&str, &str)]) {
        for (ty, unit) in types {
            let (ty, unit) = (self.index(ty), self.index(unit));
            self.profile.sample_type.push(ValueType { ty, unit });
        }
    }

    /// Sets the sampling period with its type and unit.
    pub fn period(&mut self, ty: &str, unit: &str, period: i64) {
        let (ty, unit) = (self.index(ty), self.index(unit));
        self.profile.period_type = Some(ValueType { ty, unit });
        self.profile.period = period;
    }

    /// Adds a sample with one value per type; `stack` lists names, innermost first.
    pub fn sample(&mut self, stack: &[&str], values: &[u64]) {
        let location_id = stack.iter().map(|name| self.named(name)).collect();
        let value = values.iter().map(|value| i64::try_from(*value).unwrap_or(i64::MAX)).collect();
        self.profile.sample.push(Sample { location_id, value, ..Sample::default() });
    }

    /// Adds a sample whose stack is instruction addresses, labelled with the thread's name.
    pub fn sample_of_thread(&mut self, thread: &str, stack: &[usize], value: Vec<i64>) {
        let location_id = stack.iter().map(|at| self.instruction(*at)).collect();
        let (key, str) = (self.index("thread"), self.index(thread));
        let label = vec![Label { key, str, ..Label::default() }];
        self.profile.sample.push(Sample { location_id, value, label });
    }

    fn function(&mut self, name: &str, file: &str) -> u64 {
        let (name, filename) = (self.index(name), self.index(file));
        let next = self.profile.function.len() as u64 + 1;
        let id = *self.functions.entry((name, filename)).or_insert(next);
        if id == next {
            let function = Function { id, name, system_name: name, filename, start_line: 0 };
            self.profile.function.push(function);
        }
        id
    }

    fn location(&mut self, place: Place, address: u64, line: Vec<Line>) -> u64 {
        let id = self.profile.location.len() as u64 + 1;
        self.profile.location.push(Location { id, address, line, ..Location::default() });
        self.locations.insert(place, id);
        id
    }

    fn named(&mut self, name: &str) -> u64 {
        let function_id = self.function(name, "");
        let place = Place::Function(function_id);
        if let Some(known) = self.locations.get(&place) {
            return *known;
        }
        self.location(place, 0, vec![Line { function_id, ..Line::default() }])
    }

    fn instruction(&mut self, at: usize) -> u64 {
        let place = Place::Instruction(at);
        if let Some(known) = self.locations.get(&place) {
            return *known;
        }
        let mut lines = Vec::new();
        // Inlined functions come first, the containing function last.
        backtrace::resolve(at as *mut _, |symbol| {
            let name = symbol.name().map_or_else(|| format!("{at:#x}"), |name| format!("{name:#}"));
            let file = symbol.filename().map(|file| file.display().to_string());
            let function_id = self.function(&name, &file.unwrap_or_default());
            lines.push(Line { function_id, line: symbol.lineno().unwrap_or(0).into() });
        });
        if lines.is_empty() {
            let function_id = self.function(&format!("{at:#x}"), "");
            lines.push(Line { function_id, line: 0 });
        }
        self.location(place, at as u64, lines)
    }

    /// Returns the profile, with its start time and duration.
    pub fn finish(mut self, begun: SystemTime, taken: Duration) -> Profile {
        let nanos = |time: Duration| i64::try_from(time.as_nanos()).unwrap_or(i64::MAX);
        self.profile.time_nanos = nanos(begun.duration_since(UNIX_EPOCH).unwrap_or_default());
        self.profile.duration_nanos = nanos(taken);
        self.profile
    }
}
