//! Configuration: the language of configuration files, the options of a server, their validation
//! and the command line.
//!
//! A configuration file passes through these stages: [`lang`] turns its text into a table of values
//! with positions, `options` turns the table into one typed [`Options`] tree and collects errors
//! and warnings, [`Options::apply_defaults`] adds the defaults, and `validate` checks the options
//! against each other. [`cli`] runs all stages for the command. This module opens no socket and
//! starts no thread; it accesses files and variables through [`environment::Environment`].

pub mod claims;
pub mod cli;
pub mod environment;
mod hints;
pub mod lang;
pub mod literal;
mod load;
pub mod no_effect;
pub mod options;
pub(crate) mod permissions;
mod quantity;
mod repeated;
pub mod report;
pub mod secret;
pub mod text;
pub mod url;
pub mod validate;

pub use options::Options;
pub use secret::Secret;
