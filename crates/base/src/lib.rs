//! The error type, and the few helpers that the store and the networking code both need.
//! It must not know networks, records or the store.

pub mod duration;
mod error;
mod file;
pub mod lock_holder;
mod text;

pub use error::{Context, Error, Kind, Result};
pub use file::{create_private_dir, private_file};
pub use text::{shown, without_mark};
