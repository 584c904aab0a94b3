//! Lets a command that compares many objects read each table of the kernel and the store once.
//!
//! A snapshot belongs to one thread. It ends early with anything after which a caller must see the
//! present state: a lock, a sleep, a step, or a write to the store. Reads then go to their source again.

use std::any::Any;
use std::cell::RefCell;
use std::collections::HashMap;
use std::marker::PhantomData;
use std::rc::Rc;

/// The tables that have been read, by name and source.
type Tables = HashMap<(&'static str, u64), Rc<dyn Any>>;

thread_local! {
    static TABLES: RefCell<Option<Tables>> = const { RefCell::new(None) };
}

/// Ends the thread's snapshot when it is dropped, unless that snapshot was begun by an outer caller.
#[must_use]
#[derive(Debug, Default)]
pub struct SnapshotGuard {
    is_outermost: bool,
    _stays_on_thread: PhantomData<Rc<()>>,
}

impl Drop for SnapshotGuard {
    fn drop(&mut self) {
        if self.is_outermost {
            end();
        }
    }
}

/// Begins a snapshot, or joins the one that the thread has.
pub fn begin() -> SnapshotGuard {
    let is_outermost = !is_active();
    if is_outermost {
        TABLES.set(Some(Tables::new()));
    }
    SnapshotGuard { is_outermost, _stays_on_thread: PhantomData }
}

pub fn end() {
    TABLES.take();
}

pub fn is_active() -> bool {
    TABLES.with_borrow(Option::is_some)
}

/// Returns the snapshot's `table` of `source`, which tells namespaces or stores apart. Calls `read`
/// the first time, and every time without a snapshot.
pub fn read_or_reuse_snapshot_table<T: 'static, E>(
    table: &'static str,
    source: u64,
    read: impl FnOnce() -> Result<T, E>,
) -> Result<Rc<T>, E> {
    let key = (table, source);
    let known = TABLES.with_borrow(|tables| tables.as_ref()?.get(&key).cloned());
    if let Some(Ok(contents)) = known.map(Rc::downcast) {
        return Ok(contents);
    }

    let contents = Rc::new(read()?);
    TABLES.with_borrow_mut(|tables| {
        if let Some(tables) = tables {
            tables.insert(key, contents.clone());
        }
    });
    Ok(contents)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::{begin, read_or_reuse_snapshot_table};
    use crate::lock;
    use crate::signal::Interrupt;

    fn read(source: u64, present: u8) -> u8 {
        *read_or_reuse_snapshot_table("table", source, || Ok::<_, ()>(present)).unwrap()
    }

    #[test]
    fn a_table_is_read_once_until_the_outermost_guard_is_dropped() {
        assert_eq!([read(0, 1), read(0, 2)], [1, 2]);

        let outer = begin();
        assert_eq!([read(0, 3), read(0, 4), read(1, 5)], [3, 3, 5]);
        drop(begin());
        assert_eq!(read(0, 6), 3);

        drop(outer);
        assert_eq!(read(0, 7), 7);
    }

    #[test]
    fn a_lock_or_a_sleep_ends_the_snapshot() {
        let directory = tempfile::tempdir().unwrap();
        let (path, interrupt) = (directory.path(), Interrupt::default());
        let events: [&dyn Fn(); 3] = [
            &|| drop(lock::acquire_exclusive(path, "class", "name", &interrupt).unwrap()),
            &|| drop(lock::try_acquire_exclusive(path, "class", "name").unwrap()),
            &|| interrupt.sleep_for(Duration::ZERO).unwrap(),
        ];

        for event in events {
            let _snapshot = begin();
            read(0, 1);
            event();
            assert_eq!([read(0, 2), read(0, 3)], [2, 3]);
        }
    }
}
