//! Hints and completions for names that users type.

pub mod complete;
pub mod missing;
pub mod spelling;
