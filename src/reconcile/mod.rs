//! The reconciler: compares, repairs and prunes every kind of recorded thing.

pub mod gc;
mod orphans;
mod ovs_orphans;
