//! The result of a command, as tables and sentences or as one JSON object.

use cluster::inspect::Findings;
use jetstream_util::text::{friendly_bytes, printable};
use serde_json::{Map, Value, json};
use std::io::{self, Write};
use tabwriter::TabWriter;

/// Tables and findings.
#[derive(Default)]
pub(super) struct Report {
    tables: Vec<Table>,
    findings: Findings,
}

struct Table {
    name: &'static str,
    /// The fields that are printed without `--json`, with spaces between them.
    columns: &'static str,
    rows: Vec<Value>,
}

impl Report {
    pub(super) fn findings(&mut self) -> &mut Findings {
        &mut self.findings
    }

    /// Adds a table. Each row is an object; `columns` names the fields shown in human-readable
    /// output.
    pub(super) fn add(&mut self, name: &'static str, columns: &'static str, rows: Vec<Value>) {
        self.tables.push(Table { name, columns, rows });
    }

    /// Prints the tables and the findings. The tables are consumed.
    pub(super) fn print(&mut self, as_json: bool, out: &mut dyn Write) -> io::Result<()> {
        let tables = std::mem::take(&mut self.tables).into_iter();
        if as_json {
            let mut all = Map::from_iter(tables.map(|it| (it.name.to_owned(), it.rows.into())));
            all.insert("findings".to_owned(), json!(self.findings));
            writeln!(out, "{}", Value::Object(all))?;
            return out.flush();
        }

        for table in tables.filter(|table| !table.rows.is_empty()) {
            table.print(out)?;
        }
        for finding in self.findings.all() {
            writeln!(out, "{}", printable(finding))?;
        }
        out.flush()
    }
}

impl Table {
    fn print(&self, out: &mut dyn Write) -> io::Result<()> {
        let has_values = |column: &&str| self.rows.iter().any(|row| !row[*column].is_null());
        let columns: Vec<&str> = self.columns.split(' ').filter(has_values).collect();

        let mut out = TabWriter::new(out);
        writeln!(out, "{}", columns.join("\t").replace('_', " ").to_uppercase())?;
        for row in &self.rows {
            let cells: Vec<String> = columns.iter().map(|it| cell(it, &row[*it])).collect();
            writeln!(out, "{}", cells.join("\t"))?;
        }
        writeln!(out)?;
        out.flush()
    }
}

fn cell(column: &str, value: &Value) -> String {
    match (value, value.as_i64()) {
        (_, Some(bytes)) if column.ends_with("bytes") => friendly_bytes(bytes),
        (Value::String(text), _) => printable(text),
        (Value::Null, _) => "-".to_owned(),
        _ => value.to_string(),
    }
}
