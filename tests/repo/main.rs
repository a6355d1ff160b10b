//! Rules of the repository itself: layers, packaging, documents and ledgers.

mod documents;
mod layers;
mod packaging;
mod parity;
mod structure;
