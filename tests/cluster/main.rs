//! The store as a cluster: members as processes, on addresses of the loopback interface.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]
#![allow(clippy::disallowed_names, reason = "the list is for product code")]

mod differ;
mod disk;
mod edge;
mod life;
mod members;
mod past_faults;
mod recovery;
mod released;
mod support;
mod trim;
mod watches;

use netpipe_test_support::{checkout, server};
