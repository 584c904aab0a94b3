//! Functions of the library that no command line reaches as these tests need, against the real kernel.
//! This suite is compiled again after each edit of the library, so a test that can run the program belongs in `tests/it`.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, clippy::print_stderr)]
#![allow(clippy::disallowed_methods, reason = "they are under test")]
#![allow(clippy::disallowed_names, reason = "the list is for product code")]

mod divert;
mod documented;
mod engine;
mod executor;
mod inside;
mod ipoib;
mod netns;
mod options;

use netpipe_test_support::{self as support, checkout};
