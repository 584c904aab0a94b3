//! Access lists.

mod changes;
mod entries;
mod hosts;
pub mod scene;
mod versions;
mod ways;
