//! The memory of this process.

/// The allocator of a program with a member.
pub type Allocator = mimalloc::MiMalloc;

pub const ALLOCATOR: Allocator = mimalloc::MiMalloc;

/// Gives memory that was freed back to the kernel, now: the allocator would keep it for later use
/// (mimalloc: `mi_collect`).
#[allow(unsafe_code)]
pub fn release_freed_memory() {
    // SAFETY: it takes no pointer, and any thread may call it at any time.
    unsafe { libmimalloc_sys::mi_collect(true) };
}
