//! A helper for in-process mutexes.

use std::sync::{Mutex, MutexGuard, PoisonError};

pub fn lock_ignoring_poison<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
