//! The process's memory allocator, mimalloc.

/// The global allocator of a program that runs a cluster member.
pub type Allocator = mimalloc::MiMalloc;

pub const ALLOCATOR: Allocator = mimalloc::MiMalloc;

/// Returns freed memory to the kernel immediately; otherwise mimalloc would keep it for reuse.
#[allow(unsafe_code)]
pub fn release_freed_memory() {
    // SAFETY: `mi_collect` takes no pointer, and any thread may call it at any time.
    unsafe { libmimalloc_sys::mi_collect(true) };
}
