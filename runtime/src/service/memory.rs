//! An allocator that zeroes freed memory.
//!
//! Secret types zeroize themselves, but stray copies can remain. Examples are reallocated buffers
//! and a TLS library's plaintext buffers. Installing [`ZeroizingAllocator`] as the global allocator
//! erases those copies too. The cost is one write per freed byte.

#![allow(unsafe_code, reason = "implementing GlobalAlloc requires unsafe code")]

use std::alloc::{GlobalAlloc, Layout, System};

/// A wrapper around the system allocator that zeroes memory before freeing it.
///
/// ```
/// #[global_allocator]
/// static ALLOCATOR: runtime::memory::ZeroizingAllocator = runtime::memory::ZeroizingAllocator;
/// ```
#[derive(Clone, Copy, Debug)]
pub struct ZeroizingAllocator;

// SAFETY: every method forwards the caller's arguments to the system allocator, which has the same
// contract. The default `realloc` is built on `alloc` and `dealloc`, so it zeroes the old block
// too.
unsafe impl GlobalAlloc for ZeroizingAllocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        // SAFETY: the caller upholds the contract of `alloc`.
        unsafe { System.alloc(layout) }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        // SAFETY: the caller upholds the contract of `alloc_zeroed`.
        unsafe { System.alloc_zeroed(layout) }
    }

    unsafe fn dealloc(&self, memory: *mut u8, layout: Layout) {
        // SAFETY: the caller passes a block allocated with `layout` that is no longer in use.
        unsafe { memory.write_bytes(0, layout.size()) };
        // Prevent the compiler from removing the zeroing as a dead store before the free.
        let memory = std::hint::black_box(memory);
        // SAFETY: the caller upholds the contract of `dealloc`.
        unsafe { System.dealloc(memory, layout) }
    }
}

/// Zeroes 256 KiB of unused stack below the caller's frame.
///
/// Moves and cipher libraries can leave copies of keys in old stack frames.
pub fn erase_stack() {
    zeroize::zeroize_stack::<{ 256 * 1024 }>();
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Fills a block with a pattern, frees it, and counts the pattern bytes left in its second
    /// half. The allocator reuses the first bytes for its own metadata.
    fn residue_after_free(free: impl FnOnce(*mut u8, Layout)) -> usize {
        let layout = Layout::from_size_align(4096, 8).expect("a layout");
        // SAFETY: the layout has a non-zero size.
        let memory = unsafe { ZeroizingAllocator.alloc(layout) };
        assert!(!memory.is_null());
        // SAFETY: the block was just allocated with this size.
        unsafe { memory.write_bytes(0xa5, layout.size()) };
        let mut bytes = vec![0; 2048];
        let file = std::fs::File::open("/proc/self/mem").expect("our memory");
        let offset = u64::try_from(memory as usize + 2048).expect("an address");
        free(memory, layout);
        // Read through `/proc/self/mem`, because dereferencing freed memory is undefined behaviour.
        let read = std::os::unix::fs::FileExt::read_at(&file, &mut bytes, offset);
        // The read fails if the page was unmapped, which also means that no data remains.
        read.map_or(0, |read| bytes[..read].iter().filter(|it| **it == 0xa5).count())
    }

    #[test]
    #[ignore = "needs root"]
    fn freed_memory_is_zeroed() {
        // SAFETY: each block is freed once, with its original layout.
        assert_eq!(
            residue_after_free(|memory, layout| unsafe {
                ZeroizingAllocator.dealloc(memory, layout)
            }),
            0
        );
        // As a control, check that the system allocator does leave the data behind.
        // SAFETY: the block is freed once with its original layout, and `ZeroizingAllocator`
        // allocates from `System`.
        assert!(
            residue_after_free(|memory, layout| unsafe { System.dealloc(memory, layout) }) > 1000
        );
    }
}
