//! Access lists.

mod versions;
mod ways;
