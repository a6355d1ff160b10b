//! Rules of the repository itself: layers, packaging, documents and ledgers.

mod layers;
mod packaging;
mod parity;
