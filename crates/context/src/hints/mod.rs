//! Hints and completions for names that users type.

pub mod completion;
pub mod not_found;
pub mod spelling;
