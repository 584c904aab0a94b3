//! Hints and completions for names that people type.

pub mod complete;
pub mod missing;
pub mod spelling;
