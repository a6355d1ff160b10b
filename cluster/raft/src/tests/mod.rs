//! Rules that a reader can check one by one. What they are worth together is the simulator's to
//! show.

mod group;
mod messages;
mod scenarios;
