//! Access lists.

mod changes;
mod entries;
mod hosts;
mod member;
pub mod scene;
mod versions;
mod ways;
