//! Allocator tuning for the controller.

/// Tunes glibc's allocator for a process that may hold a million jobs.
///
/// By default, each extra thread gets a malloc arena that grows by one page per system call. Those calls take two thirds of the
/// time needed to load the state. A single arena grows in large steps instead, and per-thread caches limit contention.
#[cfg(target_env = "gnu")]
pub fn tune_allocator() {
    const GROWTH_STEP: i32 = 16 << 20;
    let parameters = [
        (libc::M_ARENA_MAX, 1),
        (libc::M_TOP_PAD, GROWTH_STEP),
        // Setting any parameter disables glibc's dynamic adjustment of these two thresholds.
        (libc::M_TRIM_THRESHOLD, 4 * GROWTH_STEP),
        (libc::M_MMAP_THRESHOLD, GROWTH_STEP),
    ];
    for (parameter, value) in parameters {
        // SAFETY: `mallopt` sets an integer under the allocator's lock and ignores invalid values.
        #[expect(unsafe_code, reason = "mallopt has no safe wrapper")]
        unsafe {
            libc::mallopt(parameter, value)
        };
    }
}

#[cfg(not(target_env = "gnu"))]
pub fn tune_allocator() {}
