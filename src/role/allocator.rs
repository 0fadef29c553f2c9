//! The memory allocator of the DRIGS programs.

use std::{
    alloc::{GlobalAlloc, Layout, System},
    sync::atomic::{AtomicBool, Ordering},
};

use mimalloc::MiMalloc;

/// Uses mimalloc once the process runs a controller, and the system allocator otherwise.
///
/// A controller's threads free each other's small allocations all the time, which mimalloc does without a lock. The same program also
/// runs as a shim beside every task, where the system allocator needs less memory.
#[derive(Debug)]
pub struct Allocator;

static USES_MIMALLOC: AtomicBool = AtomicBool::new(false);

/// Virtual address space, in KiB, that mimalloc reserves at a time. mimalloc enlarges the step as the heap grows.
const RESERVE_STEP_KIB: libc::c_long = 128 << 10;

/// Makes all later allocations of [`Allocator`] use mimalloc.
pub(super) fn switch_to_mimalloc() {
    // Huge pages would add 30 MiB to an idle controller. The crate's `no_thp` feature is no alternative: it turns them off for the
    // whole process and its children, which include the jobs.
    mimalloc::option_set_enabled(mimalloc::sys::mi_option_allow_thp, false);
    // Shared machines often limit address space (`ulimit -v`). By default, mimalloc reserves 1 GiB at once, and glibc reserves
    // 64 MiB for each thread that calls SQLite.
    mimalloc::option_set(mimalloc::sys::mi_option_arena_reserve, RESERVE_STEP_KIB);
    #[cfg(target_env = "gnu")]
    #[expect(unsafe_code, reason = "mallopt has no safe wrapper")]
    // SAFETY: `mallopt` sets an integer under the allocator's lock.
    unsafe {
        libc::mallopt(libc::M_ARENA_MAX, 1);
    }
    USES_MIMALLOC.store(true, Ordering::Relaxed);
}

/// Whether [`switch_to_mimalloc`] was called. A relaxed load is enough: a thread that frees a mimalloc block has synchronized with
/// the thread that allocated the block, so it also sees the flag.
fn uses_mimalloc() -> bool {
    USES_MIMALLOC.load(Ordering::Relaxed)
}

#[expect(unsafe_code, reason = "mimalloc has no safe wrapper for this query")]
fn is_from_mimalloc(block: *mut u8) -> bool {
    // SAFETY: `mi_any_heap_contains` accepts any address and does not read from it.
    uses_mimalloc() && unsafe { mimalloc::sys::mi_any_heap_contains(block.cast()) }
}

// SAFETY: Each method passes its arguments on unchanged, and a block is resized or freed by the allocator that returned it.
#[expect(unsafe_code, reason = "GlobalAlloc is an unsafe trait")]
unsafe impl GlobalAlloc for Allocator {
    #[inline]
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        unsafe { if uses_mimalloc() { MiMalloc.alloc(layout) } else { System.alloc(layout) } }
    }

    #[inline]
    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        match uses_mimalloc() {
            true => unsafe { MiMalloc.alloc_zeroed(layout) },
            false => unsafe { System.alloc_zeroed(layout) },
        }
    }

    #[inline]
    unsafe fn realloc(&self, block: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        match is_from_mimalloc(block) {
            true => unsafe { MiMalloc.realloc(block, layout, size) },
            false => unsafe { System.realloc(block, layout, size) },
        }
    }

    #[inline]
    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        match is_from_mimalloc(block) {
            true => unsafe { MiMalloc.dealloc(block, layout) },
            false => unsafe { System.dealloc(block, layout) },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[expect(unsafe_code, reason = "the test calls the allocator directly")]
    fn blocks_from_before_the_switch_stay_with_the_system_allocator() {
        let (small, large) = (Layout::new::<u64>(), Layout::new::<[u64; 1 << 16]>());
        // SAFETY: Each block is used within its layout and freed once.
        unsafe {
            let before = Allocator.alloc_zeroed(small);
            switch_to_mimalloc();
            let after = Allocator.alloc(small);
            for (block, expected) in [(before, false), (after, true)] {
                block.write(7);
                let block = Allocator.realloc(block, small, large.size());
                assert_eq!((is_from_mimalloc(block), block.read()), (expected, 7));
                Allocator.dealloc(block, large);
            }
        }
    }
}
