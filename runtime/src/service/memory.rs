//! Memory that is erased when it is given back.
//!
//! Types that hold secrets erase them, but not what others made of them on the way: a buffer that grew and left its smaller
//! self behind, the plaintext inside a TLS library. With [`Erasing`] as a program's allocator nothing of that outlives its
//! use. It costs a write for every octet that is given back.

#![allow(unsafe_code, reason = "an allocator cannot be written without")]

use std::alloc::{GlobalAlloc, Layout, System};

/// The system's allocator, which gets memory back erased.
///
/// ```
/// #[global_allocator]
/// static MEMORY: runtime::memory::Erasing = runtime::memory::Erasing;
/// ```
#[derive(Clone, Copy, Debug)]
pub struct Erasing;

// SAFETY: every call goes on to the system's allocator with the caller's own arguments, whose contract is the same. `realloc`
// is the trait's own, made of these: what is moved is erased where it was.
unsafe impl GlobalAlloc for Erasing {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        // SAFETY: the caller keeps the contract of `alloc`.
        unsafe { System.alloc(layout) }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        // SAFETY: the caller keeps the contract of `alloc_zeroed`.
        unsafe { System.alloc_zeroed(layout) }
    }

    unsafe fn dealloc(&self, memory: *mut u8, layout: Layout) {
        // SAFETY: the caller gives back a whole block of this layout, which nobody else uses any more.
        unsafe { memory.write_bytes(0, layout.size()) };
        // The compiler must not take writes for useless because the block is given back next.
        let memory = std::hint::black_box(memory);
        // SAFETY: the caller keeps the contract of `dealloc`.
        unsafe { System.dealloc(memory, layout) }
    }
}

/// Erases the part of this thread's stack that earlier calls have used, up to 256 KiB below the caller. Moves and cipher
/// libraries leave copies of keys there.
pub fn erase_stack() {
    zeroize::zeroize_stack::<{ 256 * 1024 }>();
}

#[cfg(test)]
mod tests {
    use super::*;

    /// What is left of a block's second half after it was given back. The first octets are the allocator's own then.
    fn left_behind(give_back: impl FnOnce(*mut u8, Layout)) -> usize {
        let layout = Layout::from_size_align(4096, 8).expect("a layout");
        // SAFETY: the layout has a size.
        let memory = unsafe { Erasing.alloc(layout) };
        assert!(!memory.is_null());
        // SAFETY: the block is this long, and ours.
        unsafe { memory.write_bytes(0xa5, layout.size()) };
        let mut octets = vec![0; 2048];
        let file = std::fs::File::open("/proc/self/mem").expect("our memory");
        let from = u64::try_from(memory as usize + 2048).expect("an address");
        give_back(memory, layout);
        // Read by way of the kernel: it is not ours any more.
        let read = std::os::unix::fs::FileExt::read_at(&file, &mut octets, from);
        // A block whose page is gone has left nothing.
        read.map_or(0, |read| {
            octets[..read].iter().filter(|it| **it == 0xa5).count()
        })
    }

    #[test]
    #[ignore = "needs root"]
    fn nothing_is_left_of_what_was_given_back() {
        // SAFETY: each block is given back once, with its own layout.
        assert_eq!(
            left_behind(|memory, layout| unsafe { Erasing.dealloc(memory, layout) }),
            0
        );
        // The system's own leaves it there, or this test would show nothing.
        // SAFETY: as above; `Erasing` takes its blocks from the same place.
        assert!(left_behind(|memory, layout| unsafe { System.dealloc(memory, layout) }) > 1000);
    }
}
