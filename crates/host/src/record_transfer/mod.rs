//! Takes a host's records from one store to another, for a fabric or for `setup --kv`.

pub mod import;
pub mod merge;
pub mod select;
pub mod services;
