//! Access lists.

mod changes;
mod defaults;
mod denied;
mod entries;
mod hosts;
mod member;
mod mishaps;
pub mod scene;
mod stale;
mod versions;
mod ways;
