//! Tests of individual rules, which a reader can check one by one. The simulator tests how the
//! rules work together.

mod group;
mod messages;
mod scenarios;
