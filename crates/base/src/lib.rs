//! The error type, and the few helpers that both the store and the networking code need. This crate
//! must not know networks, records or the store.
//!
//! Start reading at `error::Error`.

mod clock;
pub mod duration;
mod error;
pub mod file;
pub mod lock_holder;
mod mutex;
mod shell;
mod text;

pub use clock::{since_epoch, unix_now_secs};
pub use error::{Error, ErrorKind, Result, ResultExt};
pub use file::{create_private_dir, private_open_options};
pub use mutex::lock_ignoring_poison;
pub use shell::{NsenterPrefix, ShellCommand, ShellWords, path_word, quote_word, split_words};
pub use text::{cut_middle, decode_text, escape_and_truncate, non_comment_lines};
