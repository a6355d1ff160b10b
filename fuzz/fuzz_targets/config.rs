//! Checks that arbitrary text either parses, with a stable digest, or fails with a line number.
//! Loading the text into options and validating the options must never panic.
#![no_main]

use libfuzzer_sys::fuzz_target;
use nats_base::config::Options;
use nats_base::config::claims::UnverifiedClaims;
use nats_base::config::environment::Environment;
use nats_base::config::lang::{digest, parse_text};
use nats_base::config::validate::validate;
use std::io;

/// A machine without files, where `$V` is a number.
struct Bare;

impl Environment for Bare {
    fn read_file(&self, _: &str, _: u64) -> io::Result<Vec<u8>> {
        Err(io::ErrorKind::NotFound.into())
    }
    fn variable(&self, name: &str) -> Option<Vec<u8>> {
        (name == "V").then(|| b"22".to_vec())
    }
    fn is_writable_directory(&self, _: &str) -> Option<bool> {
        None
    }
    fn create_directory(&self, _: &str) -> io::Result<()> {
        Ok(())
    }
}

fuzz_target!(|data: &[u8]| {
    match parse_text(&Bare, data) {
        Ok(document) => {
            let again = parse_text(&Bare, data).expect("parsed before");
            assert_eq!(digest::of(&document.table), digest::of(&again.table));
        }
        Err(error) => assert!(error.line().is_some_and(|line| line > 0)),
    }
    if let Ok(text) = std::str::from_utf8(data) {
        let mut options = Options::default();
        if options.load_text(&Bare, text).is_ok() {
            options.apply_defaults();
            // Any result is acceptable, as long as validation returns.
            let _ = validate(&mut options, &UnverifiedClaims);
        }
    }
});
