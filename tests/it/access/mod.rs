//! Access lists.

mod changes;
mod defaults;
mod denied;
mod entries;
mod hosts;
mod member;
pub mod scene;
mod stale;
mod versions;
mod ways;
