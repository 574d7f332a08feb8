//! An allocator that zeroes freed memory.
//!
//! Secret types zeroize themselves, but stray copies can remain. Examples are reallocated buffers
//! and a TLS library's plaintext buffers. Installing [`ZeroizingAllocator`] as the global allocator
//! erases those copies too. The cost is one write per freed byte.

#![allow(unsafe_code, reason = "GlobalAlloc and the calls to the C library require it")]

use std::alloc::{GlobalAlloc, Layout, System};

use nix::libc;
use nix::unistd::{SysconfVar, sysconf};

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

const ERASED_STACK_BYTES: usize = 256 << 10;
/// The top of the erased stack, which stays in memory because the next calls need it.
const KEPT_STACK_BYTES: usize = 16 << 10;

/// Zeroes 256 KiB of unused stack below the caller's frame, and returns most of it to the kernel.
///
/// Moves and cipher libraries can leave copies of keys in old stack frames.
#[inline(never)]
pub fn erase_stack() {
    #[inline(never)]
    fn erase() {
        zeroize::zeroize_stack::<ERASED_STACK_BYTES>();
    }
    erase();

    let Ok(Some(page @ 1..)) = sysconf(SysconfVar::PAGE_SIZE) else {
        return;
    };
    let page = page as usize;
    let frame = std::ptr::from_ref(std::hint::black_box(&page)).addr();
    let start = (frame - ERASED_STACK_BYTES).next_multiple_of(page);
    let end = (frame - KEPT_STACK_BYTES) / page * page;
    let address = std::ptr::without_provenance_mut(start);
    // Only the first advice works on locked memory, and only since Linux 5.18.
    for advice in [libc::MADV_DONTNEED_LOCKED, libc::MADV_DONTNEED] {
        // SAFETY: `erase` has just written to these pages, so they belong to this thread's stack.
        // They are below every live frame, including that of `madvise`.
        if unsafe { libc::madvise(address, end - start, advice) } == 0 {
            break;
        }
    }
}

/// Tunes the allocator for a program that runs once for each pod. Call it before any thread starts.
///
/// By default, glibc gives each thread a heap of its own, and keeps up to twice the largest freed
/// block at the end of each. Packet buffers get mappings of their own, so that they take no memory
/// until they are used.
pub fn prefer_small_heap() {
    #[cfg(target_env = "gnu")]
    for (parameter, value) in [(libc::M_ARENA_MAX, 1), (libc::M_MMAP_THRESHOLD, 60 << 10)] {
        // SAFETY: `mallopt` takes no pointers, and locks the heap.
        unsafe { libc::mallopt(parameter, value) };
    }
}

/// Returns free pages to the kernel. By itself, glibc returns only those at the end of a heap.
pub fn release_free_memory() {
    #[cfg(target_env = "gnu")]
    // SAFETY: `malloc_trim` takes no pointers, and locks the heap.
    super::hardening::with_unlocked_memory(|| _ = unsafe { libc::malloc_trim(0) });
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
    fn an_erased_stack_takes_no_memory() {
        let count_resident_pages = || {
            let here = 0_u8;
            let end = std::ptr::from_ref(std::hint::black_box(&here)).addr() - (64 << 10);
            let start = std::ptr::without_provenance_mut((end - (128 << 10)) & !0xffff);
            let mut pages = [0_u8; 16];
            // SAFETY: `pages` has a byte for each page of the range, which the call does not access.
            assert_eq!(unsafe { libc::mincore(start, 64 << 10, pages.as_mut_ptr()) }, 0);
            pages.iter().filter(|page| *page & 1 == 1).count()
        };
        zeroize::zeroize_stack::<ERASED_STACK_BYTES>();
        assert!(count_resident_pages() > 0);
        erase_stack();
        assert_eq!(count_resident_pages(), 0);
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
