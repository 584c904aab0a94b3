//! netpipe's locks, taken by a test to stop a command at a known point. Their files are part of the
//! interface between releases that run on one host.

use std::fs::{self, File};

use md5::{Digest, Md5};

use super::Host;

/// The file of a lock, relative to the state directory.
pub fn lock_file_path(class: &str, name: &str) -> String {
    format!("locks/{class}-{:02x}", Md5::digest(name)[0])
}

/// Holds a lock until the value is dropped.
pub fn acquire(host: &Host, class: &str, name: &str) -> TestLockGuard {
    let path = host.state_dir().join(lock_file_path(class, name));
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    let file = File::create(path).unwrap();
    file.lock().unwrap();
    TestLockGuard(file)
}

pub struct TestLockGuard(File);

impl Drop for TestLockGuard {
    /// Closing the file is not enough: a child that another test has just forked still has the
    /// descriptor.
    fn drop(&mut self) {
        self.0.unlock().unwrap();
    }
}
