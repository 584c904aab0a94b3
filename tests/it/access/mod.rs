//! Access lists.

mod changes;
mod defaults;
mod denied;
mod entries;
mod hosts;
mod member;
mod mishaps;
mod programs;
mod reused;
pub mod scene;
mod ways;
