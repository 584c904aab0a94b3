//! The error type, and the few helpers that the store and the networking code both need.
//! It must not know networks, records or the store.

mod clock;
pub mod duration;
mod error;
pub mod file;
pub mod lock_holder;
mod mutex;
mod text;

pub use clock::{now, since_epoch};
pub use error::{Context, Error, Kind, Result};
pub use file::{create_private_dir, private_file};
pub use mutex::locked;
pub use text::{command_lines, shown, without_mark};
