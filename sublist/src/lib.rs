//! Subjects, the subscription trie and other subject-keyed structures.
//!
//! Start with [`Sublist`], which finds the subscriptions of a subject.
//!
//! # Example
//!
//! ```
//! use std::sync::Arc;
//! use sublist::{Sublist, Subscription};
//!
//! struct Plain(&'static str);
//!
//! impl Subscription for Plain {
//!     fn subject(&self) -> &[u8] {
//!         self.0.as_bytes()
//!     }
//!
//!     fn queue(&self) -> Option<&[u8]> {
//!         None
//!     }
//! }
//!
//! let list: Sublist<Arc<Plain>> = Sublist::with_cache();
//! list.insert(Arc::new(Plain("orders.*")))?;
//! list.insert(Arc::new(Plain("orders.>")))?;
//!
//! assert_eq!(list.match_subject(b"orders.new").plain().len(), 2);
//! assert_eq!(list.match_subject(b"orders.eu.new").plain().len(), 1);
//! assert!(!list.has_interest(b"orders"));
//! # Ok::<(), sublist::SublistError>(())
//! ```

#![warn(unreachable_pub)]
#![forbid(unsafe_code)]

mod arena;
mod cache;
mod edges;
mod error;
pub mod gsl;
mod inboxes;
mod interest;
mod list;
mod literals;
mod notify;
pub mod permission_list;
mod stats;
pub mod steps;
pub mod stree;
pub mod subject;
mod subscription;
pub mod tally;
mod token;
pub mod transform;
mod trie;

pub use cache::{CACHE_MAX, CACHE_SWEEP};
pub use error::SublistError;
pub use inboxes::inbox_of;
pub use list::{ScanCursor, ScanStep, SubjectHash, Sublist};
pub use notify::InterestListener;
pub use stats::SublistStats;
pub use subscription::{MAX_WEIGHT_SLOTS, Matches, QueueGroup, Subscriber, Subscription};
