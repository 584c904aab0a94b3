//! Access lists (`--in` and `--out`), tested with packets.

mod changes;
mod defaults;
mod denied;
mod entries;
mod hosts;
mod member;
mod mishaps;
mod other_links;
mod programs;
mod reused;
pub mod scene;
mod vlans;
mod ways;
